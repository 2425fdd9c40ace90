-- Runs one script at a time, and makes Lua 5.2 look like the Lua 5.1 of Redis. `sandbox.py` describes the protocol.
--
-- A script runs in a coroutine, and each `redis.call` yields to Python. So no Python object ever reaches a script.
-- All tables that scripts share are empty proxies that refuse changes, so no script leaves anything behind. That is
-- why scripts get no function that ignores a metatable when it writes, such as `rawset` or the real `table.insert`.

local thread_time, MAX_BYTES, MAX_WORDS = ...

-- The names that Redis has and kvcore lacks. Using one stops the script.
local MISSING = {
  globals = "_G _VERSION arg bit cjson cmsgpack collectgarbage coroutine gcinfo getmetatable load loadstring os "
    .. "rawget rawset setmetatable struct xpcall",
  math = "random randomseed",
  redis = "REDIS_VERSION REDIS_VERSION_NUM REPL_ALL REPL_AOF REPL_NONE REPL_REPLICA REPL_SLAVE "
    .. "acl_check_cmd breakpoint debug set_repl setresp sha1hex",
  string = "dump find gfind gmatch gsub match rep",
  table = "foreach foreachi maxn setn sort",
}
local NO_MEMORY = "not enough memory"
local CHECK_INTERVAL = 4 -- instructions, because a single one can take 50 ms, such as a comparison of long strings
local CLOCK_INTERVAL_KB = 8192
local MAX_PCALL_DEPTH = 8 -- near Lua's own limit of 200, there would be no room to call `check_limits`

local collectgarbage, error, rawget, select, type = collectgarbage, error, rawget, select, type
local yield = coroutine.yield

-- The state of the current script.
local thread, stop_reason, deadline, next_check_at, work_kb, pcall_depth

-- Limits ----------------------------------------------------------------------------------------------------------

local function stop(reason)
  stop_reason = stop_reason or reason
  error(stop_reason, 0)
end

local function has_memory()
  if collectgarbage("count") * 1024 > MAX_BYTES then collectgarbage() end
  return collectgarbage("count") * 1024 <= MAX_BYTES
end

local function check_limits()
  -- Reading a clock costs more than many instructions. But an instruction can be slow only if it has much data.
  work_kb = work_kb + collectgarbage("count")
  if work_kb < CLOCK_INTERVAL_KB and collectgarbage("count") * 1024 <= MAX_BYTES then return end

  work_kb = 0
  if not has_memory() then stop("memory") end

  -- Only Python has the time of this thread, but calling Python may wait for its global lock. The time of the whole
  -- process, `os.clock`, grows at least as fast, so the deadline cannot pass before `next_check_at`.
  if os.clock() < next_check_at then return end
  local remaining = deadline - thread_time()
  if remaining <= 0 then stop("time") end
  next_check_at = os.clock() + remaining
end

-- Arguments can repeat one large string, and so cost much more than the memory of the script.
local function fits(...)
  local count, size = select("#", ...), 0
  if count > MAX_WORDS then return false end

  local words = { ... }
  for index = 1, count do
    size = size + (type(words[index]) == "string" and #words[index] or 0)
  end
  return size <= MAX_BYTES
end

-- What scripts can use ----------------------------------------------------------------------------------------------

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

local function protect(library, members)
  local missing = {}
  for name in string.gmatch(MISSING[library], "%S+") do
    missing[name] = library == "globals" and name or library .. "." .. name
  end

  local function find_unknown(_, name)
    if missing[name] then stop(missing[name]) end
    if library == "globals" then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
  end

  setmetatable(members, { __index = find_unknown })
  return setmetatable({}, { __index = members, __newindex = refuse_change })
end

local function copy(library, names, members)
  for name in string.gmatch(names, "%S+") do
    members[name] = assert(library[name], name)
  end
  return members
end

local function finish_pcall(has_succeeded, ...)
  pcall_depth = pcall_depth - 1
  if has_succeeded then return true, ... end

  local problem = ...
  if stop_reason or problem == NO_MEMORY then stop("memory") end
  return false, type(problem) == "table" and type(rawget(problem, "err")) == "string" and problem.err or problem
end

local function protected_call(action, ...)
  pcall_depth = pcall_depth + 1
  if pcall_depth > MAX_PCALL_DEPTH then stop("depth") end
  return finish_pcall(pcall(action, ...))
end

-- These functions take any number of strings, and parse each in one call that no limit can interrupt.
local function bounded(action)
  return function(...)
    if not fits(...) then stop("memory") end
    return action(...)
  end
end

-- Lua 5.2 would format the `false` of a missing key as a word. Its `%q` is slow, and quotes in another way.
local function format(...)
  local values = { ... }
  if type(values[1]) == "string" and string.find(values[1], "%q", 1, true) then stop("%q in string.format") end

  for index = 2, select("#", ...) do
    local kind = type(values[index])
    if kind ~= "string" and kind ~= "number" then
      error("bad argument #" .. index .. " to 'format' (string expected, got " .. kind .. ")", 2)
    end
  end
  return string.format(...)
end

local function to_integer(number)
  return (math.modf(number))
end

-- The length of a sparse table can be 2^30, so these two must loop in Lua, where the time limit applies.
local function insert(list, ...)
  local position, value = #list + 1, ...
  if select("#", ...) == 2 then
    position, value = to_integer(value), select(2, ...)
  elseif select("#", ...) ~= 1 then
    error("wrong number of arguments to 'insert'", 2)
  end

  for index = #list, position, -1 do list[index + 1] = list[index] end
  list[position] = value
end

local function remove(list, position)
  local last = #list
  position = to_integer(position or last)
  if position < 1 or position > last then return end

  local value = list[position]
  for index = position, last - 1 do list[index] = list[index + 1] end
  list[last] = nil
  return value
end

local SPECIAL_NUMBERS = { nan = -(0 / 0) }
for _, word in ipairs({ "inf", "infinity" }) do
  SPECIAL_NUMBERS[word], SPECIAL_NUMBERS["+" .. word], SPECIAL_NUMBERS["-" .. word] = math.huge, math.huge, -math.huge
end

local function to_number(value, base)
  if base == nil or base == 10 then
    return tonumber(value) or (type(value) == "string" and SPECIAL_NUMBERS[string.lower(value)] or nil)
  end
  return tonumber(value .. "", base) or (base == 16 and string.find(value, "^0[xX]%x+$") and tonumber(value) or nil)
end

local function call(...)
  local reply = yield(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

local function error_reply(message)
  if type(message) ~= "string" then return { err = "ERR wrong number or type of arguments" } end

  message = string.sub(message, 1, 1) == "-" and string.sub(message, 2) or message
  return { err = string.find(message, " ", 1, true) and message or "ERR " .. message }
end

local function status_reply(message)
  return type(message) == "string" and { ok = message } or error_reply()
end

local globals = copy(_G, "assert error ipairs next pairs rawequal select tostring type", {
  pcall = protected_call,
  tonumber = to_number,
  unpack = table.unpack,
  math = protect("math", copy(
    math,
    "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp modf pi pow rad sin sinh sqrt tan tanh",
    {
      log = function(number) return math.log(number) end,
      log10 = function(number) return math.log(number, 10) end,
      max = bounded(math.max),
      min = bounded(math.min),
      mod = math.fmod,
    }
  )),
  string = protect("string", copy(string, "byte len lower reverse sub upper", {
    char = bounded(string.char),
    format = bounded(format),
  })),
  table = protect("table", {
    concat = table.concat,
    getn = function(list) return #list end,
    insert = insert,
    remove = remove,
  }),
  redis = protect("redis", {
    call = call,
    pcall = yield,
    error_reply = error_reply,
    status_reply = status_reply,
    replicate_commands = function() return true end,
    log = function() end,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  }),
})
local environment = protect("globals", globals)
getmetatable("").__index = globals.string
python = nil

-- What Python calls -------------------------------------------------------------------------------------------------

local function reset()
  thread, stop_reason, globals.KEYS, globals.ARGV = nil, nil, nil, nil
  has_memory() -- only a full collection shrinks a stack
end

local function describe_error(problem)
  local message = "ERR " .. tostring(problem)
  if type(problem) == "table" then
    message = type(rawget(problem, "err")) == "string" and problem.err or "ERR unknown error"
  end

  for level = 0, 3 do
    local frame = debug.getinfo(thread, level, "Sl")
    if frame and frame.source == "@user_script" then return message, frame.currentline end
  end
  return message, nil -- a tail call has replaced the frame of the script
end

local function end_step(has_succeeded, ...)
  if stop_reason then return "stopped", stop_reason end
  if not has_memory() or (not has_succeeded and ... == NO_MEMORY) then return "stopped", "memory" end
  if not has_succeeded then return "error", describe_error(...) end

  if coroutine.status(thread) == "dead" then return "return", (...) end
  if not fits(...) then return "stopped", "memory" end
  return "call", ...
end

local function start(source, keys, arguments, own_deadline)
  local script, problem = load(source, "@user_script", "t", environment)
  if not script then return "invalid", problem end
  if not keys then return "return", nil end

  globals.KEYS, globals.ARGV = keys, arguments
  thread, deadline, next_check_at, work_kb, pcall_depth = coroutine.create(script), own_deadline, 0, 0, 0
  debug.sethook(thread, check_limits, "", CHECK_INTERVAL)
  return end_step(coroutine.resume(thread))
end

local function resume(reply)
  return end_step(coroutine.resume(thread, reply))
end

return start, resume, reset
