-- Store a loaded value, unless it was invalidated after its load began.
--
-- KEYS[1]  the value
-- KEYS[2]  the token of the load
-- KEYS[3…] the versions of the entry and of the value's groups
-- ARGV[1]  the token that the caller has set with begin.lua
-- ARGV[2]  the version that begin.lua returned
-- ARGV[3]  for how long the value is fresh from now on, ms
-- ARGV[4]  for how long it may be served after that, ms
-- ARGV[5]  the value
--
-- Returns  1 stored, 0 not stored
--
-- An invalidation deletes the token (or a version) together with the value. So the token must
-- still be there. A missing token never matches: it may have expired, but an invalidation may
-- also have deleted it.

if redis.call('GET', KEYS[2]) ~= ARGV[1] then
  return 0
end
redis.call('DEL', KEYS[2])
local parts = {}
for at = 3, #KEYS do
  table.insert(parts, redis.call('GET', KEYS[at]) or '')
end
if table.concat(parts, '.') ~= ARGV[2] then
  return 0
end
local clock = redis.call('TIME')
local fresh_until = clock[1] * 1000 + math.floor(clock[2] / 1000) + ARGV[3]
redis.call('SET', KEYS[1], string.format('%.0f %s\n', fresh_until, ARGV[2]) .. ARGV[5],
  'PX', ARGV[3] + ARGV[4])
for at = 3, #KEYS do
  redis.call('PEXPIRE', KEYS[at], ARGV[3] + ARGV[4], 'GT')
end
return 1
