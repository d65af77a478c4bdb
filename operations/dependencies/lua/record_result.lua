-- Records how a call ended. Opens or closes the breaker.
--
-- KEYS[1], ARGV[1]  see prelude.lua
-- ARGV[2]           id of the call
-- ARGV[3]           ok, bad, or none: the result says nothing about the dependency
-- ARGV[4]           milliseconds for which the dependency asks for no calls, or 0
-- ARGV[5], ARGV[6]  as in admit.lua
-- ARGV[7]           '1' if the call has passed an open breaker with the verdict extra
-- ARGV[8]           see Role in circuit_breaker.py
-- ARGV[9]           the new value of the field hang, if there is one
--
-- Returns 'open' or 'closed' if the breaker changed to that, otherwise ''.
local result, retry_after, role = ARGV[3], tonumber(ARGV[4]), ARGV[8]
local is_trial = role == 'trial' or state.probe == ARGV[2]

local function open(cooldown)
    cooldown = math.min(cooldown, policy.longest_cooldown)
    set('cooldown', cooldown)
    set('open_until', now + math.min(math.max(cooldown, retry_after), policy.longest_cooldown))
    drop('recovered_at')
    drop_slices('ok')
    drop_slices('bad')
    drop_slices('ramp')
    redis.call('PEXPIRE', key, policy.kept)
    return 'open'
end

redis.call('ZREM', calls, call_name(ARGV[2], ARGV[5], ARGV[6]))
if ARGV[9] then
    redis.call('HSET', key, 'hang', ARGV[9])
end
if state.view == ARGV[2] then
    drop('view_until')
end
if role ~= 'other' and result == 'bad' then
    redis.call('SET', call_failure, 1, 'PX', policy.call_failure)
elseif role ~= 'other' and result == 'ok' and (is_trial or not state.open_until) then
    redis.call('DEL', call_failure)
end
if state.open_until then
    if result == 'ok' and (is_trial or ARGV[7] == '1') then
        if is_trial or not calls_fail() then
            return close()
        end
        drop('hang')
    end
    if not is_trial then
        return '' -- only a probe's failure postpones the next probe
    end
    drop('probe')
    drop('probe_until')
    if result == 'bad' then
        open(2 * (number('cooldown') or policy.cooldown))
    end
    return ''
end
if result == 'none' then
    return ''
end
count(result, policy.window)
if result == 'ok' then
    drop('streak')
    set('last_ok', now)
    redis.call('PEXPIRE', key, policy.kept)
    return ''
end
set('streak', (number('streak') or 0) + 1)
redis.call('PEXPIRE', key, policy.kept)
local bad = total('bad', policy.window)
local volume = bad + total('ok', policy.window)
local last_ok = number('last_ok')
local silent = not last_ok or now - last_ok > policy.window or last_ok > now
-- The second rule is for calls so slow that a window never contains enough of them.
if (volume >= policy.minimum and bad >= policy.ratio * volume)
    or (state.streak + 0 >= policy.minimum and silent)
    or is_trial then
    set('opened_at', now)
    return open(recovering() and 2 * (number('cooldown') or 0) or policy.cooldown)
end
return ''
