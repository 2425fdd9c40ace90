-- A script for wrk that visits all keys in a scattered order, checks each status, and prints a summary as JSON.
-- Arguments: a file with a request in which ######## stands for the key's number, the expected status, the number of keys,
-- and the number of the first key.

local STEP = 15485863 -- a prime, so no key repeats before all others were used
local head, tail, expected, keys, number, worker
wrong = 0 -- global, so that done() can read it from the thread

function setup(thread)
  worker = thread
end

function init(arguments)
  head, tail = assert(io.open(arguments[1], "rb")):read("*a"):match("^(.-)########(.*)$")
  expected, keys, number = tonumber(arguments[2]), tonumber(arguments[3]), tonumber(arguments[4])
end

function request()
  number = (number + STEP) % keys
  return head .. string.format("%08d", number) .. tail
end

function response(status)
  if status ~= expected then wrong = wrong + 1 end
end

function done(summary)
  local errors, unexpected = summary.errors, worker:get("wrong")
  print(string.format('{"succeeded": %d, "errors": %d, "seconds": %f}', summary.requests - unexpected,
    unexpected + errors.connect + errors.read + errors.write + errors.timeout, summary.duration / 1e6))
end
