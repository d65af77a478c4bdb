-- Give up the load of a value, so that another reader can load it.
--
-- KEYS[1]  the key of the token
-- KEYS[2]  the notice to waiting readers (see begin.lua)
-- ARGV[1]  the token of the caller
--
-- Returns  1 given up, 0 another reader had the load
--
-- An invalidated load leaves no notice. Its readers wait for the next load, since every
-- invalidation would otherwise cause a stampede.

if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[2], ARGV[1] .. ' 0', 'XX', 'KEEPTTL')
return 1
