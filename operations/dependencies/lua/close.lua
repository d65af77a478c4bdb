-- Closes an open or half-open breaker, as a successful probe does.
--
-- KEYS[1], ARGV[1]  see prelude.lua
--
-- Returns 'closed' if the breaker changed, otherwise ''.
return state.open_until and close() or ''
