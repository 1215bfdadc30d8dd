-- The environment of Redis scripts. Returns the functions `compile` and `run`.
--
-- Invariants: a script reaches only what is in `shared` and `libraries`. None of that loads code, or reads upvalues or
-- environments, so the locals of this file and the real globals stay hidden. Every table that it can reach was created
-- for its run, so it leaves nothing for the next.

local encode_reply, encode_error, cjson, redis_version = ...

local SOURCE = "@user_script"
local UNPACK_INDEX_MAX = 2 ^ 30

local format, match = string.format, string.match
local script, serve, resp, kilobytes_before -- of the current run

string.dump = nil
getmetatable("").__metatable = false

-- The library `redis`

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = redis_version,
}
local major, minor, patch = match(redis_version, "(%d+)%.(%d+)%.(%d+)")
redis.REDIS_VERSION_NUM = major * 65536 + minor * 256 + patch

local function ask(...)
    local is_ok, kind, value = pcall(serve, ...)
    if not is_ok or kind == "stop" then error({ err = "ERR The script was stopped" }) end
    return kind, value
end

-- Return the result of a command, and whether it is an error.
local function command(...)
    local count, words = select("#", ...), { ... }
    if count == 0 then return { err = "ERR Please specify at least one argument for this redis lib call" }, true end
    for at = 1, count do
        local kind = type(words[at])
        if kind == "number" then
            words[at] = format("%.17g", words[at])
        elseif kind ~= "string" then
            return { err = "ERR Lua redis lib command arguments must be strings or integers" }, true
        end
    end
    local kind, value = ask("command", unpack(words, 1, count))
    if kind == "ok" or kind == "err" then return { [kind] = value }, kind == "err" end
    if kind == "array" and resp == 3 then
        for at = #value, 1, -1 do value[at] = value[at] or nil end
    elseif value == nil and resp == 2 then
        return false
    end
    return value
end

function redis.call(...)
    local result, is_error = command(...)
    if is_error then error(result) end
    return result
end

function redis.pcall(...)
    return (command(...))
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then error({ err = "ERR wrong number of arguments" }) end
    local text = ...
    return (select(2, ask("sha1", (type(text) == "string" or type(text) == "number") and tostring(text) or "")))
end

local function is_one_string(...)
    return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
    return is_one_string(...) and { ok = ... } or { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(...)
    if not is_one_string(...) then return { err = "ERR wrong number or type of arguments" } end
    local text = match(..., "^%-?(%Z*)")
    local code, message = match(text, "^([^ ]*) (.*)")
    return { err = (code or "ERR") .. " " .. (match(message or text, "^[\r\n]*(.*[^\r\n])") or "") }
end

function redis.setresp(...)
    if select("#", ...) ~= 1 then error({ err = "ERR redis.setresp() requires one argument." }) end
    local wanted = tonumber((...))
    if wanted ~= 2 and wanted ~= 3 then error({ err = "ERR RESP version must be 2 or 3." }) end
    resp = wanted
end

function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.log() end

-- The globals

local libraries = { cjson = cjson, coroutine = coroutine, math = math, redis = redis, string = string, table = table }
local shared = {
    _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
    pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable,
    tonumber = tonumber, tostring = tostring, type = type, xpcall = xpcall,
}

local function with_error_as_text(is_ok, ...)
    if not is_ok and type((...)) == "table" and type((...).err) == "string" then return false, (...).err end
    return is_ok, ...
end

function shared.pcall(...)
    return with_error_as_text(pcall(...))
end

-- Lua 5.1 computes the number of results in an int, which can overflow.
function shared.unpack(list, first, last)
    if not (math.abs(tonumber(first) or 0) < UNPACK_INDEX_MAX and math.abs(tonumber(last) or 0) < UNPACK_INDEX_MAX) then
        error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
end

-- The settings of the collector would outlast the script.
function shared.collectgarbage(option)
    if option == "count" then return math.max(0, collectgarbage("count") - kilobytes_before) end
    return (option or "collect") == "collect" and collectgarbage() or 0
end

local function refuse_assignment()
    error("Attempt to modify a readonly table", 2)
end

-- A library is copied when the script first names it.
local function new_environment(keys, arguments, seed)
    local globals = { KEYS = keys, ARGV = arguments }

    local function look_up(_, name)
        local value = globals[name] or shared[name]
        if value then return value end
        if not libraries[name] then
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end
        if name == "math" then math.randomseed(seed) end
        value = {}
        for field, item in next, libraries[name] do value[field] = item end
        globals[name] = value
        return value
    end

    globals._G = setmetatable({}, { __index = look_up, __newindex = refuse_assignment, __metatable = false })
    return globals._G
end

-- Running

-- Return why the text does not compile, or nil.
local function compile(text)
    local problem
    script, problem = loadstring(text, SOURCE)
    return problem
end

-- Return the message of an error and its line. That is unknown if the script has failed in a tail call.
local function describe(problem)
    local text = type(problem) ~= "table" and "ERR " .. tostring(problem) or rawget(problem, "err")
    local found = { text = type(text) == "string" and text or "ERR unknown error" }
    for level = 2, 12 do
        local frame = debug.getinfo(level, "Sl")
        if frame and frame.source == SOURCE then
            found.line = frame.currentline
            break
        end
    end
    return found
end

-- Return "returned", "failed" or "memory", and the encoded reply.
local function run(serve_, keys, arguments, digest, protocol, bytes_max, seed)
    serve, resp, kilobytes_before = serve_, 2, collectgarbage("count")
    setfenv(script, new_environment(keys, arguments, seed))
    local is_ok, result = xpcall(function()
        local value = script()
        return encode_reply(value, protocol, resp, bytes_max)
    end, describe)
    serve("end")
    script, serve = nil, nil
    if is_ok then return "returned", result end
    if result == "not enough memory" then return "memory", "" end
    if type(result) ~= "table" then result = { text = "ERR " .. tostring(result) } end
    local place = result.line and ", on " .. SOURCE .. ":" .. result.line or ""
    return "failed", encode_error(result.text, " script: " .. digest .. place .. ".")
end

return compile, run
