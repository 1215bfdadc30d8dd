-- Encodes the result of a script in RESP, by the rules of Redis. Metatables are ignored.

local NESTING_MAX = 1000
local ERROR_BYTES_MAX = 64 * 1024

local error, next, rawget, type = error, next, rawget, type
local concat, format, gsub, match, sub = table.concat, string.format, string.gsub, string.match, string.sub

local function one_line(text)
    return (gsub(match(text, "^%Z*"), "[\r\n]", " "))
end

local function encode_error(text, suffix)
    return "-" .. one_line(sub(text, 1, ERROR_BYTES_MAX)) .. suffix .. "\r\n"
end

local function field(value, name, kind)
    local found = rawget(value, name)
    return type(found) == kind and found or nil
end

local function bulk(text)
    return "$" .. #text .. "\r\n" .. text .. "\r\n"
end

-- Return the encoding of a table that stands for a single value, or nil.
local function encode_special(value, protocol)
    local problem, status = field(value, "err", "string"), field(value, "ok", "string")
    if problem then return encode_error(match(problem, "^%Z*[^\r\n%z]") or "", "") end
    if status then return "+" .. one_line(status) .. "\r\n" end
    local double, big = field(value, "double", "number"), field(value, "big_number", "string")
    if double or big then
        local text = double and format("%.17g", double) or gsub(big, "[\r\n]", " ")
        return protocol == 2 and bulk(text) or (double and "," or "(") .. text .. "\r\n"
    end
    local verbatim = field(value, "verbatim_string", "table")
    if not verbatim then return nil end
    local kind, text = field(verbatim, "format", "string"), field(verbatim, "string", "string")
    if not (kind and text) then return nil end
    if protocol == 2 then return bulk(text) end
    return "=" .. #text + 4 .. "\r\n" .. sub(kind .. "   ", 1, 3) .. ":" .. text .. "\r\n"
end

-- `protocol`: that of the client. `resp`: the one that the script has chosen.
local function encode_reply(result, protocol, resp, bytes_max)
    local pieces, count, size = {}, 0, 0
    local null = protocol == 2 and "$-1\r\n" or "_\r\n"

    local function add(piece)
        count, size = count + 1, size + #piece
        if size > bytes_max then
            error({ err = "ERR The reply is longer than the limit of " .. bytes_max .. " bytes" })
        end
        pieces[count] = piece
    end

    local function add_value(value, depth)
        local kind = type(value)
        if kind == "string" then return add(bulk(value)) end
        if kind == "number" then return add(format(":%d\r\n", value)) end
        if kind == "boolean" and resp == 3 and protocol == 3 then return add(value and "#t\r\n" or "#f\r\n") end
        if kind == "boolean" then return add(value and ":1\r\n" or resp == 3 and ":0\r\n" or null) end
        if kind ~= "table" then return add(null) end
        local special = encode_special(value, protocol)
        if special then return add(special) end
        if depth > NESTING_MAX then error({ err = "ERR reached lua stack limit" }) end
        add("")
        local header, items, map = count, 0, field(value, "map", "table")
        local members = map or field(value, "set", "table")
        if members then
            for key, item in next, members do
                add_value(key, depth + 1)
                if map then add_value(item, depth + 1) end
                items = items + (map and protocol == 2 and 2 or 1)
            end
        else
            while rawget(value, items + 1) ~= nil do
                items = items + 1
                add_value(rawget(value, items), depth + 1)
            end
        end
        pieces[header] = (members and protocol == 3 and (map and "%" or "~") or "*") .. items .. "\r\n"
    end

    add_value(result, 1)
    return concat(pieces)
end

return encode_reply, encode_error
