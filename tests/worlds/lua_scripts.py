"""Lua scripts that several tests send."""

DELETE_LISTED = """local count = 0
    for _, key in ipairs(redis.call('keys', ARGV[1] .. '*')) do count = count + redis.call('del', key) end
    return count"""
DELETE_SCANNED = """local cursor, count = '0', 0
    repeat
        local page = redis.call('scan', cursor, 'match', ARGV[1] .. '*')
        for _, key in ipairs(page[2]) do count = count + #redis.call('getdel', key) end
        cursor = page[1]
    until cursor == '0'
    return count"""
COUNT_COMPUTED = """local count = 0
    for number = 0, ARGV[2] - 1 do count = count + #(redis.call('get', ARGV[1] .. number) or '') end
    return count"""
ACCOUNTS = [f"account{number}" for number in range(6)]
TRANSFER = "redis.call('decrby', ARGV[1], 5) redis.call('incrby', ARGV[2], 5) return redis.call('incr', 'transfers')"
TOTAL = "local sum = 0 for _, key in ipairs(ARGV) do sum = sum + (redis.call('get', key) or 0) end return sum"
