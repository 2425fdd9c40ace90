-- A script for wrk that visits all keys in a scattered order, checks each status, and prints a summary as JSON.
-- Arguments: a file with a request in which each ######## stands for the key's number, the expected status, the number of keys,
-- and the number of the first key.

local STEP = 15485863 -- a prime, so no key repeats before all others were used
local parts = {}
local expected, keys, number, worker
wrong = 0 -- global, so that done() can read it from the thread

function setup(thread)
  worker = thread
end

function init(arguments)
  local template = assert(io.open(arguments[1], "rb")):read("*a")
  for part in (template .. "########"):gmatch("(.-)########") do table.insert(parts, part) end
  expected, keys, number = tonumber(arguments[2]), tonumber(arguments[3]), tonumber(arguments[4])
end

function request()
  number = (number + STEP) % keys
  return table.concat(parts, string.format("%08d", number))
end

function response(status)
  if status ~= expected then wrong = wrong + 1 end
end

function done(summary)
  local errors, unexpected = summary.errors, worker:get("wrong")
  print(string.format('{"succeeded": %d, "errors": %d, "seconds": %f}', summary.requests - unexpected,
    unexpected + errors.connect + errors.read + errors.write + errors.timeout, summary.duration / 1e6))
end
