#!/bin/sh
# Installs the servers and tools that the tests use, unless they are there already.
#   tests/servers.sh           for the default tests
#   tests/servers.sh --long    for the long battery as well
# Debian's packages need root. The others go into .venv/servers, where tests/conftest.py finds them.
# A failed installation is only reported: the tests that need it skip, and that fails the battery.
set -eu
cd "$(dirname -- "$0")/.."
conda_prefix="$PWD/.venv/servers/conda" npm_prefix="$PWD/.venv/servers/npm"
guest_prefix="$PWD/.venv/servers/guest"
PATH="$PATH:$conda_prefix/bin"
debian="" conda=""

has() { command -v "$1" >/dev/null; }
from_debian() { has "$1" || debian="$debian $2"; }
from_conda_forge() { has "$1" || conda="$conda $2"; }
report() { echo "tests/servers.sh: Could not install$1. That needs $2." >&2; }

install_from_debian() {
    [ "$(id -u)" = 0 ] && has apt-get && apt-get update -qq || return 1
    status=0
    for package in $debian; do # one by one, since a release of Debian may lack some
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$package" || status=1
    done
    return $status
}

install_from_conda_forge() {
    if [ -d "$conda_prefix/conda-meta" ]; then action=install; else action=create; fi
    has micromamba && micromamba $action --yes --quiet --prefix "$conda_prefix" --override-channels -c conda-forge $conda
}

unpack_guest() ( # the kernel and the shell of tests/worlds/guest.py, which this machine must not boot
    kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2 }')
    mkdir -p "$guest_prefix" && cd "$guest_prefix" && apt-get download -qq "$kernel" busybox-static &&
        dpkg -x busybox-static*.deb . && dpkg --fsys-tarfile linux-image*.deb |
        tar -x --wildcards './boot/vmlinuz*' '*/fs/*' '*/virtio*' '*/net/9p/*' '*/crc*' '*_diag*' && rm ./*.deb
)

# Each line names a program, and the package that has it.
from_debian cc "gcc libc6-dev" # for the compiled modules
from_debian etcd etcd-server
from_debian promtool prometheus
from_debian redis-server redis-server
from_debian nc netcat-openbsd
if [ "${1:-}" = --long ]; then
    from_debian chromium chromium
    from_debian curl curl
    from_debian etcdctl etcd-client
    from_debian fish fish
    from_debian ip iproute2
    from_debian mkfs.ext4 e2fsprogs
    from_debian npm npm
    from_debian prometheus-redis-exporter prometheus-redis-exporter
    from_debian qemu-system-x86_64 qemu-system-x86
    from_debian sysctl procps
    from_debian zsh zsh
    from_debian systemd-nspawn systemd-container
    from_conda_forge actionlint actionlint
    from_conda_forge garage garage
    from_conda_forge helm kubernetes-helm
    from_conda_forge kube-apiserver kubernetes-server=1.34
    from_conda_forge minio minio-server
    from_conda_forge weed seaweedfs
fi

[ -z "$debian" ] || install_from_debian >/dev/null || report "$debian" "root and apt-get"
[ -z "$conda" ] || install_from_conda_forge >/dev/null || report "$conda" micromamba
if [ "${1:-}" = --long ] && [ ! -d "$npm_prefix/node_modules" ]; then
    libraries="ioredis redis redlock@4 rate-limiter-flexible rate-limit-redis"
    npm install --silent --prefix "$npm_prefix" $libraries || report " $libraries" npm
fi
if [ "${1:-}" = --long ] && has qemu-system-x86_64 && [ ! -d "$guest_prefix/boot" ]; then
    unpack_guest 2>/dev/null || report " linux-image-amd64 busybox-static" apt-get
fi
