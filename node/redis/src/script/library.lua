-- Builds the sandboxed environment. Returns a script's global variables, and the function that runs it.
--
-- This is an allowlist, so new Luau functions are not exposed. A C function whose cost is neither
-- constant nor visible as allocated memory is wrapped to charge CPU steps. If `spend` exceeds the limit,
-- the next call fails, so the wrapped function never starts.

local native = ...
local spend, weigh = native.spend, native.weigh
local error, pcall, rawget, rawlen, select, type = error, pcall, rawget, rawlen, select, type
local tonumber, tostring, unpack = tonumber, tostring, unpack
local find, format, sub = string.find, string.format, string.sub

-- The maximum number of values that a function returns, as in Lua 5.1.
local RESULTS_MAX = 8000
-- The limit on subject length times pattern length, for patterns with a set such as `[a-z]*`. A single match
-- attempt can make that many comparisons, and cannot be interrupted.
local COMPARISONS_MAX = 2 ^ 28

-- Copies the space-separated `names` from the library `from` into `members`, and freezes that table.
local function library(from, names, members)
  for name in string.gmatch(names, "%S+") do
    members[name] = assert(from[name])
  end
  return table.freeze(members)
end

-- Wraps a Rust function that returns `nil, error`, so that it raises the error instead.
local function raising(f)
  return function(...)
    local value, problem = f(...)
    if problem then error(problem, 2) end
    return value
  end
end

-- Returns 0 for other types: wrappers only meter, and the wrapped function rejects invalid arguments.
local function size(value)
  local kind = type(value)
  return (kind == "string" or kind == "table") and rawlen(value) or 0
end

local function charge(steps)
  if not (steps < 4) then spend(steps) end
end

local function number(value, default)
  if type(value) == "number" then return value end
  if value == nil then return default end
  charge(size(value) / 16)
  return tonumber(value) or default
end

-- Meters a variadic numeric function. Each argument may be a long string that must be parsed as a number.
local function parsing(f)
  return function(...)
    if select("#", ...) > 4 then
      for _, value in next, { ... } do charge(size(value) / 16) end
    end
    return f(...)
  end
end

-- Like `tostring`, but prints 14 digits as Lua 5.1 does, and never reveals memory addresses.
local function text(value)
  local kind = type(value)
  if kind == "number" then return format("%.14g", value) end
  if kind == "string" or kind == "boolean" or kind == "nil" then return tostring(value) end
  local shown = tostring(value)
  return find(shown, "^%l+: 0x") and kind or shown
end

-- Strings.

-- Luau counts each match attempt as one step. Charge more if the pattern is long, or if it has an item
-- that scans the subject: a balanced match (`%b`) or a back-reference (`%1`).
local function weigh_pattern(subject, pattern)
  local bytes = size(pattern)
  if bytes > 64 then weigh(bytes / 64) end
  if size(subject) * bytes > COMPARISONS_MAX and find(pattern, "[", 1, true) then spend(math.huge) end
  if size(subject) > 256 and bytes > 0 and find(pattern, "%%[b1-9]") then weigh(size(subject) / 256) end
end

-- Charges for the bytes that a search has scanned. A failed anchored search is free.
local function searched(subject, pattern, start, is_plain, first, last, ...)
  if not first and not is_plain and sub(pattern, 1, 1) == "^" then return nil end
  local bytes = size(subject)
  start = number(start, 1)
  if start < 0 then start = bytes + start end
  if not (start > 0 and start <= bytes + 1) then start = 0 end
  charge(((last or bytes) - start) * (8 + size(pattern)) / 256)
  if first then return first, last, ... end
  return nil
end

local function search(subject, pattern, start, is_plain)
  if size(pattern) > 64 then spend(size(subject) * size(pattern) / 1024 + size(pattern) / 16) end
  if not is_plain then weigh_pattern(subject, pattern) end
  return searched(subject, pattern, start, is_plain, find(subject, pattern, start, is_plain))
end

local function part(subject, first, last)
  local result = sub(subject, first, last)
  charge(#result / 128)
  return result
end

local function captures(subject, first, last, ...)
  if not first then return nil end
  if select("#", ...) > 0 then return ... end
  return part(subject, first, last)
end

local function scanning(f)
  return function(subject, pattern, replacement, most)
    charge(size(subject) * (8 + size(pattern)) / 256)
    weigh_pattern(subject, pattern)
    if type(replacement) == "string" and #replacement > 64 and find(replacement, "%", 1, true) then
      weigh(#replacement / 64)
    end
    return f(subject, pattern, replacement, most)
  end
end

local function counted(...)
  local count = select("#", ...)
  charge(count / 8)
  if count > RESULTS_MAX then error("string slice too long", 3) end
  return ...
end

local strings = library(string, "len lower rep reverse upper", {
  byte = function(...) return counted(string.byte(...)) end,
  char = parsing(string.char),
  find = search,
  format = parsing(function(form, ...)
    charge(4 * select("#", ...))
    if type(form) ~= "string" or not find(form, "%*", 1, true) then return format(form, ...) end
    -- Luau's `%*` would print addresses.
    local values = table.pack(...)
    for at = 1, values.n do
      if type(values[at]) ~= "number" then values[at] = text(values[at]) end
    end
    return format(form, unpack(values, 1, values.n))
  end),
  gfind = scanning(string.gmatch),
  gmatch = scanning(string.gmatch),
  gsub = scanning(string.gsub),
  match = function(subject, pattern, start) return captures(subject, search(subject, pattern, start)) end,
  sub = part,
})
getmetatable("").__index = strings
table.freeze(getmetatable(""))

-- Tables.

local tables = library(table, "getn", {
  concat = function(list, separator, first, last)
    first, last = number(first, 1), number(last, size(list))
    if last < first then first, last = 1, 0 end
    charge((last - first) / 2)
    return table.concat(list, separator, first, last)
  end,
  foreach = function(map, f)
    for key, value in next, map do
      local result = f(key, value)
      if result ~= nil then return result end
    end
  end,
  foreachi = function(list, f)
    for at = 1, rawlen(list) do
      local result = f(at, rawget(list, at))
      if result ~= nil then return result end
    end
  end,
  insert = function(list, ...)
    if select("#", ...) > 1 then charge((size(list) - number((...), 1)) / 16) end
    table.insert(list, ...)
  end,
  maxn = function(map)
    local most = 0
    for key in next, map do
      if type(key) == "number" and key > most then most = key end
    end
    return most
  end,
  remove = function(list, place)
    if place then charge((size(list) - number(place, 1)) / 16) end
    return table.remove(list, place)
  end,
  -- Always compare in a Lua function, because only Lua calls are metered.
  sort = function(list, less)
    table.sort(list, less and function(a, b) return less(a, b) end or function(a, b) return a < b end)
  end,
})

-- LuaBitOp: as Luau's `bit32`, but results have a sign, and shifts use five bits of their count.

local function signed(bits)
  return bits >= 2 ^ 31 and bits - 2 ^ 32 or bits
end

local function bitwise(f)
  return parsing(function(...) return signed(f(...)) end)
end

local function shifting(f)
  return function(bits, count) return signed(f(bits, bit32.band(count, 31))) end
end

local bit = table.freeze({
  arshift = shifting(bit32.arshift),
  band = bitwise(bit32.band),
  bnot = bitwise(bit32.bnot),
  bor = bitwise(bit32.bor),
  bswap = bitwise(bit32.byteswap),
  bxor = bitwise(bit32.bxor),
  lshift = shifting(bit32.lshift),
  rol = shifting(bit32.lrotate),
  ror = shifting(bit32.rrotate),
  rshift = shifting(bit32.rshift),
  tobit = function(bits) return signed(bit32.bor(bits)) end,
  tohex = function(bits, digits)
    digits = signed(bit32.bor(digits or 8))
    return sub(format(digits < 0 and "%08X" or "%08x", bit32.bor(bits)), 9 - math.min(math.abs(digits), 8))
  end,
})

-- Redis.

local call = native.call

local function is_error(value)
  return type(value) == "table" and type(rawget(value, "err")) == "string"
end

local WRONG_ARGUMENTS = "ERR wrong number or type of arguments"

local redis = table.freeze({
  call = function(...)
    local reply = call(...)
    if is_error(reply) then error(reply) end
    return reply
  end,
  pcall = function(...) return (call(...)) end,
  error_reply = function(message)
    if type(message) ~= "string" then return { err = WRONG_ARGUMENTS } end
    if sub(message, 1, 1) == "-" then message = part(message, 2) end
    -- A Redis error starts with its code, so prefix a single word with `ERR`.
    return { err = search(message, " ", 1, true) and message or "ERR " .. message }
  end,
  status_reply = function(message)
    return type(message) == "string" and { ok = message } or { err = WRONG_ARGUMENTS }
  end,
  sha1hex = raising(native.sha1hex),
  setresp = raising(native.setresp),
  log = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  replicate_commands = function() return true end,
})

-- The global variables.

local function caught(handler, is_ok, ...)
  if is_ok then return true, ... end
  local problem = ...
  native.caught(problem)
  return false, (handler(problem))
end

-- Redis gives `pcall` the text of a command's error, not its table.
local function plain(problem)
  return is_error(problem) and rawget(problem, "err") or problem
end

local globals = setmetatable({
  _VERSION = "Lua 5.1",
  bit = bit,
  cjson = table.freeze({
    decode = raising(native.decode),
    encode = raising(native.encode),
    null = native.null,
  }),
  math = library(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10
    modf pi pow rad random randomseed sin sinh sqrt tan tanh]], {
    max = parsing(math.max),
    min = parsing(math.min),
    mod = math.fmod,
  }),
  redis = redis,
  server = redis,
  string = strings,
  table = tables,
  pcall = function(...) return caught(plain, pcall(...)) end,
  xpcall = function(f, handler, ...) return caught(handler, pcall(f, ...)) end,
  tonumber = function(value, base)
    if type(value) == "string" and #value > 64 then spend(#value / 16) end
    return tonumber(value, base)
  end,
  tostring = text,
  unpack = function(list, first, last)
    first, last = number(first, 1), number(last, size(list))
    if last < first then first, last = 1, 0 end
    if not (last - first < RESULTS_MAX) then error("too many results to unpack", 2) end
    charge((last - first) / 8)
    return unpack(list, first, last)
  end,
}, table.freeze({
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. text(name) .. "'", 2)
  end,
}))
globals._G = globals
library(_G, "assert error getmetatable ipairs next pairs rawequal rawget rawset select setmetatable type",
  globals)

return globals, function(script, seed)
  math.randomseed(seed)
  local is_ok, value = xpcall(script, native.locate)
  return is_ok, value
end
