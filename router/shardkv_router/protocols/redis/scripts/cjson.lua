-- The library `cjson` of Redis, with its default settings: `encode`, `decode` and `null`. Errors are worded as there.

local null = newproxy()

local NESTING_MAX = 1000
local SPARSE_RATIO = 2 -- an array may be this many times as long as it has items
local SPARSE_SAFE = 10 -- or this long

local byte, char, find, format = string.byte, string.char, string.find, string.format
local gsub, lower, match, sub = string.gsub, string.lower, string.match, string.sub
local concat, floor, huge = table.concat, math.floor, math.huge

local function fail(...)
    error(format(...), 0)
end

-- Encoding

local ESCAPES = {
    ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r",
    ["\t"] = "\\t",
}

local function escape(character)
    return ESCAPES[character] or format("\\u%04x", byte(character))
end

local function encode_string(text)
    return '"' .. gsub(text, '[%z\1-\31\127"\\/]', escape) .. '"'
end

local function encode_number(number)
    if number ~= number or number == huge or number == -huge then
        fail("Cannot serialise number: must not be NaN or Inf")
    end
    return format("%.14g", number)
end

-- Return the highest index of a table that is an array, else 0.
local function array_length(value)
    local length, items = 0, 0
    for key in next, value do
        if type(key) ~= "number" or key < 1 or floor(key) ~= key then return 0 end
        length, items = key > length and key or length, items + 1
    end
    if length > items * SPARSE_RATIO and length > SPARSE_SAFE then
        fail("Cannot serialise table: excessively sparse array")
    end
    return length
end

local function encode(value, depth)
    local kind = type(value)
    if kind == "string" then return encode_string(value) end
    if kind == "number" then return encode_number(value) end
    if kind == "boolean" then return tostring(value) end
    if value == nil or value == null then return "null" end
    if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
    if depth > NESTING_MAX then fail("Cannot serialise, excessive nesting (%d)", depth) end
    local items, length = {}, array_length(value)
    for at = 1, length do items[at] = encode(rawget(value, at), depth + 1) end
    if length > 0 then return "[" .. concat(items, ",") .. "]" end
    for key, item in next, value do
        if type(key) ~= "string" and type(key) ~= "number" then
            fail("Cannot serialise %s: table key must be a number or string", type(key))
        end
        local name = encode_string(type(key) == "number" and encode_number(key) or key)
        items[#items + 1] = name .. ":" .. encode(item, depth + 1)
    end
    return "{" .. concat(items, ",") .. "}"
end

-- Decoding

local PUNCTUATION = {
    ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [":"] = "T_COLON",
    [","] = "T_COMMA", [""] = "T_END", ["\0"] = "T_END",
}
local UNESCAPED = {}
for character, escaped in next, ESCAPES do UNESCAPED[sub(escaped, 2)] = character end

local function utf8(code)
    if code < 0x80 then return char(code) end
    local rest, room = "", 0x40
    repeat
        rest, code, room = char(0x80 + code % 0x40) .. rest, floor(code / 0x40), room / 2
    until code < room
    return char(0x100 - 2 * room + code) .. rest
end

-- Return the character of the escape \uXXXX at `at`, or of a pair of them, and the position after it.
local function unicode_escape(text, at)
    local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
    if not code or code < 0xD800 or code > 0xDFFF then return code and utf8(code), at + 6 end
    local low = tonumber(match(text, "^\\u([dD][c-fC-F]%x%x)", at + 6) or "", 16)
    return low and code < 0xDC00 and utf8(0x10000 + (code - 0xD800) * 0x400 + low - 0xDC00), at + 12
end

-- The readers of tokens return the kind, the value, and the position after it; or a problem, nil, and its position.

local function string_token(text, at)
    local pieces = {}
    while true do
        local stop = find(text, '["\\%z]', at) or #text + 1
        local mark, escaped = sub(text, stop, stop), sub(text, stop + 1, stop + 1)
        pieces[#pieces + 1] = sub(text, at, stop - 1)
        if mark == '"' then return "T_STRING", concat(pieces), stop + 1 end
        if mark ~= "\\" then return "unexpected end of string", nil, stop end
        local character, after = UNESCAPED[escaped], stop + 2
        if escaped == "u" then character, after = unicode_escape(text, stop) end
        if not character then
            return escaped == "u" and "invalid unicode escape code" or "invalid escape code", nil, stop
        end
        pieces[#pieces + 1], at = character, after
    end
end

-- Like `strtod`, it also takes a plus sign, leading zeros, hexadecimal digits, inf and nan.
local function number_token(text, at)
    local word = lower(match(text, "^[-+]?%a*", at))
    local digits = match(word, "^[-+]?infinity") or match(word, "^[-+]?inf") or match(word, "^[-+]?nan")
    if not digits then
        local hex = find(text, "^[-+]?0[xX]%.?%x", at)
        digits = match(text, hex and "^[-+]?0[xX]%x*%.?%x*" or "^[-+]?%d*%.?%d*", at)
        digits = digits .. (match(text, hex and "^[pP][-+]?%d+" or "^[eE][-+]?%d+", at + #digits) or "")
    end
    local number = tonumber(digits)
    if not number then return find(text, "^[-+%d]", at) and "invalid number" or "invalid token", nil, at end
    return "T_NUMBER", number, at + #digits
end

local function token_at(text, at)
    local first = sub(text, at, at)
    if PUNCTUATION[first] then return PUNCTUATION[first], true, at + 1 end
    if first == '"' then return string_token(text, at + 1) end
    if find(text, "^true", at) then return "T_BOOLEAN", true, at + 4 end
    if find(text, "^false", at) then return "T_BOOLEAN", false, at + 5 end
    if find(text, "^null", at) then return "T_NULL", null, at + 4 end
    if find(first, "[-+%diInN]") then return number_token(text, at) end
    return "invalid token", nil, at
end

local function decode(text)
    local kind, value, start
    local after = 1

    local function advance()
        start = find(text, "[^ \t\r\n]", after) or #text + 1
        kind, value, after = token_at(text, start)
        if value == nil then start = after end
        return kind
    end

    local function expect(is_found, what)
        if not is_found then fail("Expected %s but found %s at character %d", what, kind, start) end
    end

    local function parse(depth)
        if kind == "T_STRING" or kind == "T_NUMBER" or kind == "T_BOOLEAN" or kind == "T_NULL" then return value end
        expect(kind == "T_OBJ_BEGIN" or kind == "T_ARR_BEGIN", "value")
        if depth > NESTING_MAX then fail("Found too many nested data structures (%d) at character %d", depth, start) end
        local result, key, is_object = {}, 0, kind == "T_OBJ_BEGIN"
        local closing = is_object and "T_OBJ_END" or "T_ARR_END"
        if advance() == closing then return result end
        while true do
            if is_object then
                expect(kind == "T_STRING", "object key string")
                key = value
                expect(advance() == "T_COLON", "colon")
                advance()
            else
                key = key + 1
            end
            result[key] = parse(depth + 1)
            if advance() == closing then return result end
            expect(kind == "T_COMMA", is_object and "comma or object end" or "comma or array end")
            advance()
        end
    end

    if #text >= 2 and find(sub(text, 1, 2), "%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    advance()
    local result = parse(1)
    expect(advance() == "T_END", "the end")
    return result
end

-- The library. Its errors name the line of the script.

local cjson = { null = null }

function cjson.encode(...)
    if select("#", ...) ~= 1 then error("bad argument #1 to 'encode' (expected 1 argument)", 2) end
    local is_ok, result = pcall(encode, ..., 1)
    if not is_ok then error(result, 2) end
    return result
end

function cjson.decode(...)
    if select("#", ...) ~= 1 then error("bad argument #1 to 'decode' (expected 1 argument)", 2) end
    local kind = type((...))
    if kind ~= "string" and kind ~= "number" then
        error("bad argument #1 to 'decode' (string expected, got " .. kind .. ")", 2)
    end
    local is_ok, result = pcall(decode, tostring((...)))
    if not is_ok then error(result, 2) end
    return result
end

return cjson
