-- Keep the token of a load that is slow, or whose value waits for a commit.
--
-- KEYS[1]  the token of the load
-- KEYS[2]  the notice to waiting readers (see begin.lua)
-- KEYS[3]  the revisions of the entry that may have values
-- KEYS[4…] the versions of the entry and of the value's groups
-- ARGV[1]  the token of the caller
-- ARGV[2]  for how long the token is kept from now on, ms
-- ARGV[3]  for how long other readers should still wait, ms
-- ARGV[4]  the longest life of the value, ms
-- ARGV[5]  the name and revision of the entry
--
-- Returns  1 kept, 0 the token has expired or was invalidated

if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
local clock = redis.call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)
redis.call('SET', KEYS[2], string.format('%s %.0f', ARGV[1], now + ARGV[3]), 'PX', ARGV[2])
redis.call('PEXPIRE', KEYS[1], ARGV[2])
for at = 4, #KEYS do
  redis.call('PEXPIRE', KEYS[at], ARGV[2], 'GT')
end

-- The revision must outlive the value.
local life = ARGV[2] + ARGV[4]
redis.call('ZADD', KEYS[3], 'GT', now + life, ARGV[5])
redis.call('PEXPIRE', KEYS[3], math.max(life, redis.call('PTTL', KEYS[3])))
return 1
