-- Begin the load of a value, unless the value is there or another reader is loading it.
--
-- KEYS[1]  the revisions of the entry that may have values (zset)
-- KEYS[2]  the time that slow loads of the entry need, ms (zset with the member "ms")
-- KEYS[3]  the notice to waiting readers: '<token> 0' if that load has stored nothing, or
--          '<token> <ms since 1970>' for the time until which that load is worth waiting for;
--          a waiting reader creates it empty, so that other loads leave no key behind
-- KEYS[4]  the value (string, see locks/cache/stored_value.py)
-- KEYS[5]  the token of the reader that is loading it (string)
-- KEYS[6…] the versions of the entry and of the value's groups (strings)
-- ARGV[1]  the random token of the caller
-- ARGV[2]  how long the load may take, ms
-- ARGV[3]  the longest time for which a value of the entry can be fresh, ms
-- ARGV[4]  for how long a value may be served after that, ms
-- ARGV[5]  a random version, in case one is missing
-- ARGV[6]  the name and revision of the entry
-- ARGV[7]  '1' if KEYS[2] may lengthen ARGV[2]
-- ARGV[8]  '1' to replace a version that doesn't begin with run_id(). Such a version may come from
--          a snapshot or a replica, which has missed invalidations
--
-- Returns  {'fresh', value}     another reader has loaded it meanwhile
--          {'mine', version}    the caller loads it, then calls fill.lua with token and version
--          {'taken', value, token, ended}
--                               another reader is loading it; value is '' or an expired value, and
--                               ended is '' or the token of a load whose readers should wait no more
--
-- Versions are random and are made only here. So a version that was deleted never comes back.

-- A key that is not a string was written by other code, and counts as missing.
local function text(key)
  local found = redis.pcall('GET', key)
  return type(found) == 'string' and found
end

local clock = redis.call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)

local needed = ARGV[7] == '1' and tonumber(redis.pcall('ZSCORE', KEYS[2], 'ms')) or 0
local lease = math.max(ARGV[2], needed)

-- A version outlasts this load. fill.lua makes it outlast the value.
local run = ARGV[8] == '1' and run_id() or ''
local parts = {}
for at = 6, #KEYS do
  local part = text(KEYS[at])
  if part and string.match(part, '^' .. run .. '%x+$') then
    redis.call('PEXPIRE', KEYS[at], lease, 'GT')
  else
    part = run .. ARGV[5]
    redis.call('SET', KEYS[at], part, 'PX', lease)
  end
  table.insert(parts, part)
end
local version = table.concat(parts, '.')

local value = text(KEYS[4])
local left -- for how long it is still fresh, ms
if value then
  local fresh_until, of = string.match(value, '^(%d+) (%S+)\n')
  if of == version and #fresh_until <= 15 then
    left = tonumber(fresh_until) - now
    if left > 0 and left <= tonumber(ARGV[3]) then
      return {'fresh', value}
    end
  end
end

-- If the token is the caller's own, the answer to its first call was lost.
local token = text(KEYS[5])
if token and token ~= ARGV[1] then
  local may_be_served = left and left <= 0 and left > -tonumber(ARGV[4])
  if redis.pcall('PEXPIRE', KEYS[3], 10000) == 0 then
    redis.pcall('SET', KEYS[3], '', 'PX', 10000)
  end
  local noted, at = string.match(text(KEYS[3]) or '', '^(%x+) (%d+)$')
  local has_ended = at == '0' or (noted == token and tonumber(at) <= now)
  return {'taken', may_be_served and value or '', token, has_ended and noted or ''}
end
redis.call('SET', KEYS[5], ARGV[1], 'PX', lease)

-- From now on, the invalidations of other revisions find this one.
if type(redis.pcall('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)) ~= 'number' then
  redis.call('DEL', KEYS[1])
end
local life = lease + ARGV[3] + ARGV[4]
redis.call('ZADD', KEYS[1], 'GT', now + life, ARGV[6])
redis.call('PEXPIRE', KEYS[1], math.max(life, redis.call('PTTL', KEYS[1])))
return {'mine', version}
