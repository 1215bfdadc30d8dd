# The functions of system_calls.py in C.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.errno cimport EAGAIN, errno
from libc.stdint cimport uint64_t as u64

cdef extern from *:
    """
    #include <unistd.h>
    #include <sys/uio.h>
    #ifdef __linux__
    #include <string.h>
    #include <sys/mman.h>
    #include <sys/syscall.h>
    #endif
    static ssize_t pread_with(int descriptor, char *into, size_t size, unsigned long long offset, int flags) {
        if (!flags) return pread(descriptor, into, size, offset);
    #ifdef SYS_preadv2  /* not the function, which old versions of glibc lack */
        struct iovec vector = {into, size};
        return syscall(SYS_preadv2, descriptor, &vector, 1L, (long)offset, (long)(offset >> 32), flags);
    #else
        errno = ENOSYS;
        return -1;
    #endif
    }
    /* As `no_wait.is_absent`. -1: ask that. */
    static int lacks_pages(int descriptor, unsigned long long offset, size_t size, int by_cachestat) {
    #if defined(__linux__) && defined(__LP64__)
        unsigned long long page = sysconf(_SC_PAGESIZE), start = offset - offset % page;
        unsigned long long range[2] = {start, offset + size - start}, counts[5];
        unsigned char resident[64];
        size_t pages = (range[1] + page - 1) / page;
        if (by_cachestat && !syscall(451, descriptor, range, counts, 0)) return counts[0] < pages;
        if (pages > sizeof resident) return -1;
        void *address = mmap(NULL, range[1], PROT_READ, MAP_SHARED, descriptor, start);
        if (address == MAP_FAILED) return -1;
        int failed = mincore(address, range[1], resident);
        munmap(address, range[1]);
        return !failed && memchr(resident, 0, pages) != NULL;
    #else
        return -1;
    #endif
    }
    """
    int lacks_pages(int descriptor, unsigned long long offset, size_t size, int by_cachestat) nogil
    ssize_t pread_with(int descriptor, char *into, size_t size, unsigned long long offset, int flags) nogil

cdef inline bytes pread(int descriptor, u64 offset, Py_ssize_t size, int flags):
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef char *into = PyBytes_AS_STRING(data)
    cdef ssize_t got
    cdef int failure
    with nogil:
        got = pread_with(descriptor, into, size, offset, flags)
        failure = errno
    if got < 0:
        return b"" if failure == EAGAIN else None
    return data if got == size else data[:got]

cdef inline ssize_t count_cached(int descriptor, u64 offset, size_t size, int flags) noexcept:
    cdef char buffer[16384]
    if size > sizeof(buffer):
        return -1
    cdef ssize_t got = pread_with(descriptor, buffer, size, offset, flags)
    return 0 if got < 0 and errno == EAGAIN else got
