-- Give a lease to another owner, without a moment in which the lease is free.
--
-- KEYS[1]  the lease (hash)
-- ARGV[1]  the present owner
-- ARGV[2]  the new owner
--
-- Returns  1 the new owner holds the lease, 0 the lease is gone or has a third owner

local owner = redis.call('HGET', KEYS[1], 'owner')
if owner == ARGV[1] or owner == ARGV[2] then
  redis.call('HSET', KEYS[1], 'owner', ARGV[2])
  return 1
end
return 0
