//! Scripts that use the same commands and features of Lua as those of well-known libraries.

use super::{NOW_MS, TestKey, call};

#[test]
fn redis_py_lock_is_extended_and_released_only_by_holder() {
    let owned = "local owner = redis.call('get', KEYS[1])
        if not owner or owner ~= ARGV[1] then return 0 end ";
    let extend = format!(
        "{owned} local left = redis.call('pttl', KEYS[1])
        redis.call('pexpire', KEYS[1], ARGV[3] == '0' and ARGV[2] + left or ARGV[2]) return 1"
    );
    let release = format!("{owned} return redis.call('del', KEYS[1])");
    let mut key = TestKey::new();
    key.eval("redis.call('set', KEYS[1], 'me', 'nx', 'px', 1000)", "");
    assert_eq!(key.eval(&extend, "you 500 0"), ":0");
    assert_eq!(key.eval(&extend, "me 500 0"), ":1");
    assert_eq!(key.state.expires_at_ms, Some(NOW_MS + 1_500));
    assert_eq!(key.eval(&release, "you"), ":0");
    assert_eq!(key.eval(&release, "me"), ":1");
    assert_eq!(key.state.value, None);
}

#[test]
fn redlock_script_works_only_with_one_key() {
    let source =
        "for _, name in ipairs(KEYS) do if redis.call('exists', name) == 1 then return 0 end end
        for _, name in ipairs(KEYS) do redis.pcall('set', name, ARGV[1], 'PX', ARGV[2]) end
        return #KEYS";
    let mut acquire = call(source, "me 1000");
    let mut key = TestKey::new();
    assert!(key.run(&acquire).starts_with("-ERR only one key"));
    acquire.keys.truncate(1);
    assert_eq!(key.run(&acquire), ":1");
    assert_eq!(key.run(&acquire), ":0");
}

#[test]
fn rate_limiter_flexible_script_consumes_points() {
    let source = "redis.call('set', KEYS[1], 0, 'EX', ARGV[2], 'NX')
        return {redis.call('incrby', KEYS[1], ARGV[1]), redis.call('pttl', KEYS[1])}";
    let mut key = TestKey::new();
    assert_eq!(key.eval(source, "2 10"), "[:2 :10000]");
    key.env.time_ms = Some(NOW_MS + 400);
    assert_eq!(key.eval(source, "3 10"), "[:5 :9600]");
}

#[test]
fn rate_limit_redis_script_counts_hits() {
    let source = r#"local hits, left = redis.call("INCR", KEYS[1]), redis.call("PTTL", KEYS[1])
        if left <= 0 or ARGV[1] == "1" then
          left = tonumber(ARGV[2])
          redis.call("PEXPIRE", KEYS[1], left)
        end
        return { hits, left }"#;
    let mut key = TestKey::new();
    assert_eq!(key.eval(source, "0 60000"), "[:1 :60000]");
    key.env.time_ms = Some(NOW_MS + 1);
    assert_eq!(key.eval(source, "0 60000"), "[:2 :59999]");
}

#[test]
fn limits_library_script_enforces_moving_window() {
    let source =
        "local now, most, span, wanted = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], ARGV[4]
        local oldest = redis.call('lindex', KEYS[1], most - wanted)
        if oldest and tonumber(oldest) >= now - span then return false end
        local times = {}
        for at = 1, wanted do times[at] = now end
        redis.call('lpush', KEYS[1], unpack(times))
        redis.call('ltrim', KEYS[1], 0, most - 1)
        redis.call('expire', KEYS[1], span)
        return true";
    let mut key = TestKey::new();
    assert_eq!(key.eval(source, "1700000000.25 3 10 2"), ":1");
    assert_eq!(key.eval(source, "1700000001.5 3 10 2"), "_");
    assert_eq!(key.eval(source, "1700000001.5 3 10 1"), ":1");
    assert_eq!(key.eval(source, "1700000010.5 3 10 2"), ":1");
}
