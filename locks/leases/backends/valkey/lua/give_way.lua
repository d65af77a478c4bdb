-- Note whom a waiter holds up, and tell whether that waiter must give way to end a deadlock.
--
-- ARGV[1…3] the key prefixes of leases, of their waiters, and of the notes
-- ARGV[4]   the name of the lease that the caller waits for
-- ARGV[5]   the caller's owner token
-- ARGV[6…]  the caller's transaction, and the database sessions that wait for its rows or tables
--
-- Returns   1 give way, 0 keep waiting
--
-- A note counts only while its wait is listed for the lease, so nobody has to delete notes.

local leases, waiting, stalled, name, owner = unpack(ARGV, 1, 5)
local own_end = redis.call('ZSCORE', waiting .. name, owner)
if not own_end then
  return 0
end
local own = cjson.encode({name, owner, own_end})
for at = 6, #ARGV do
  redis.call('SET', stalled .. ARGV[at], own, 'PX', 2000)
end

local function note_on(holder)
  local note = holder and redis.call('GET', stalled .. holder)
  local wait = note and cjson.decode(note)
  return wait and redis.call('ZSCORE', waiting .. wait[1], wait[2]) == wait[3] and note
end

-- A waiter that would give up clearly sooner must lose, since its code expects to.
local clock = redis.call('TIME')
local clearly_sooner = own_end - math.abs(own_end - clock[1] * 1000 - clock[2] / 1000) / 10

local awaited, seen = name, {}
while not seen[awaited] do
  seen[awaited] = true
  local holder = redis.call('HMGET', leases .. awaited, 'transaction', 'session')
  local note = note_on(holder[1]) or note_on(holder[2])
  if note == own then
    return redis.call('ZREM', waiting .. name, owner) -- so that nobody else gives way too
  end
  local wait = note and cjson.decode(note)
  if not wait or tonumber(wait[3]) < clearly_sooner then
    return 0
  end
  awaited = wait[1]
end
return 0
