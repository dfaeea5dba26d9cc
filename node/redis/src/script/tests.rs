//! Tests of Lua scripting. `client_libraries` covers the scripts of real clients, and `hostile` attacks.

mod client_libraries;
mod hostile;

use super::*;

const NOW_MS: u64 = 1_700_000_000_123;

/// The key `k`, and a clock.
struct TestKey {
    state: KeyState,
    env: CommandEnv,
}

fn words(text: &str) -> Vec<Bytes> {
    let words = text.split_whitespace();
    words.map(|word| word.to_owned().into()).collect()
}

fn compile(source: &str) -> Result<Script, Reply> {
    Script::compile(source.to_owned().into())
}

fn call(source: &str, args: &str) -> ScriptCall {
    ScriptCall {
        script: Arc::new(compile(source).unwrap()),
        keys: words("k other"),
        args: words(args),
        read_only: false,
    }
}

/// Formats a reply on one line, with RESP type prefixes.
fn show(reply: &Reply) -> String {
    let all = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(" ");
    if let Reply::Array(items) = reply {
        return format!("[{}]", all(items));
    }
    if let Reply::Bulk(bytes) = reply {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let mut out = bytes::BytesMut::new();
    crate::resp::Encoder::new(reply.clone(), 3).encode_next_chunk(&mut out, usize::MAX);
    String::from_utf8_lossy(&out).trim().replace("\r\n", " ")
}

impl TestKey {
    fn new() -> Self {
        let mut env = CommandEnv::new(7);
        env.time_ms = Some(NOW_MS);
        Self { state: KeyState::default(), env }
    }

    fn run(&mut self, call: &ScriptCall) -> String {
        show(&call.run(&mut self.state, &mut self.env))
    }

    fn eval(&mut self, source: &str, args: &str) -> String {
        self.run(&call(source, args))
    }
}

fn eval(source: &str) -> String {
    TestKey::new().eval(source, "")
}

/// Checks lines of the form `script => reply`.
#[track_caller]
fn assert_replies(cases: &str) {
    check(cases, |actual, expected| actual == expected);
}

/// Checks lines of the form `script => part of its error`.
#[track_caller]
fn assert_errors(cases: &str) {
    check(cases, |actual, expected| actual.starts_with('-') && actual.contains(expected));
}

#[track_caller]
fn check(cases: &str, fits: impl Fn(&str, &str) -> bool) {
    let mut wrong = Vec::new();
    for case in cases.trim().lines() {
        let (source, expected) = case.trim().split_once(" => ").unwrap();
        let actual = eval(source);
        if !fits(&actual, expected) {
            wrong.push(format!("{case}\n  but: {actual:.300}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn lua_values_convert_to_replies() {
    assert_replies(
        r"
        return => _
        return 3.99, 5 => :3
        return {-3.99, 'a', true, false, {1, {}}, nil, 2} => [:-3 a :1 _ [:1 []]]
        return {KEYS[1], #KEYS, #ARGV} => [k :2 :0]
        return {ok = 'fine\r\n+OK'} => +fine  +OK
        return redis.status_reply('fine') => +fine
        return {err = 'MY error'} => -MY error
        return server.error_reply('-MY error') => -MY error
        return redis.error_reply('short') => -ERR short
        return {double = 1.5} => ,1.5
        return {big_number = '123'} => 123
        return {verbatim_string = {format = 'txt', string = 'a'}} => a
        return {map = {a = 1}} => %1 $1 a :1
        return {set = {a = true}} => ~1 $1 a
        return type => _
        redis.setresp(3) return false => :0
        return setmetatable({}, {__index = function() error('called') end}) => []
        ",
    );
}

#[test]
fn replies_convert_to_lua_values() {
    assert_replies(
        r"
        return redis.call('set', 'k', 1).ok => OK
        return type(redis.call('incr', 'k')) => number
        return redis.call('get', 'k') == false => :1
        redis.setresp(3) return redis.call('get', 'k') == nil => :1
        return redis.pcall('set', 'k', 1, 2).err => ERR syntax error
        return select(2, pcall(redis.call, 'set', 'k', 1, 2)) => ERR syntax error
        return select(2, xpcall(function() redis.call('set', 'k', 1, 2) end, type)) => table
        redis.call('hset', 'k', 'a', 1) return redis.call('hgetall', 'k') => [a 1]
        redis.setresp(3) redis.call('hset', 'k', 'a', 1) return redis.call('hgetall', 'k').map.a => 1
        redis.setresp(3) redis.call('sadd', 'k', 'a') return redis.call('smembers', 'k').set.a => :1
        return redis.call('zincrby', 'k', 1.5, 'a') => 1.5
        redis.setresp(3) return redis.call('zincrby', 'k', 1.5, 'a') => ,1.5
        redis.call('zadd', 'k', 2, 'a') return redis.call('zrange', 'k', 0, -1, 'withscores') => [a 2]
        return {redis.call('time'), redis.call('ping')} => [[1700000000 123000] +PONG]
        ",
    );
}

#[test]
fn lua_numbers_are_formatted_like_redis() {
    assert_replies(
        r"
        return redis.call('echo', 19.99) => 19.99
        return redis.call('echo', 1e15 + 1) => 1000000000000001
        return redis.call('echo', 1e18) => 1000000000000000000
        return redis.call('echo', 1e100) => 1e+100
        return redis.call('echo', 2 ^ -20) => 9.5367431640625e-7
        return redis.call('echo', -math.huge) => -inf
        return {tostring(0.1 + 0.2), tostring(10 / 2), tostring(1e15)} => [0.3 5 1e+15]
        return 1700000000123 .. ':' .. 10 / 2 .. ':' .. 0.1 + 0.2 => 1700000000123:5:0.30000000000000004
        ",
    );
}

#[test]
fn lua_5_1_standard_libraries_are_available() {
    assert_replies(
        r"
        return {table.getn({1, 2}), math.mod(7, 4), table.maxn({[9] = 1}), unpack({5, 6})} => [:2 :3 :9 :5 :6]
        local t = {} for w in string.gfind('a b', '%a') do table.insert(t, 1, w) end return t => [b a]
        local t = {3, 1, 2} table.sort(t) return {table.remove(t, 1), table.remove(t), t} => [:1 :3 [:2]]
        local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return table.concat(t, 0) => 30201
        return {table.concat({}), select('#', unpack({})), table.foreachi({5}, math.max)} => [ :0 :5]
        return {('a=1'):find('(%d)')} => [:3 :3 1]
        return {('a.b'):find('.', -2, true), ('a'):find('^b') == nil, ('a'):find('b') == nil} => [:2 :1 :1]
        return {('a=12'):match('%d+'), ('a=1'):match('(%a)=(%d)')} => [12 a 1]
        return {('abc'):gsub('b', '%0%0')} => [abbc :1]
        return {('abc'):sub(-2), ('%5.2f %s'):format(1, 'x'), ('ab'):byte(1, -1)} => [bc  1.00 x :97 :98]
        return {tonumber('ff', 16), tonumber('1e2'), tonumber(false) == nil} => [:255 :100 :1]
        return tostring(setmetatable({}, {__tostring = function() return 'mine' end})) => mine
        return {bit.tobit(2 ^ 32 + 1), bit.bnot(0), bit.band(7, 6, 3), bit.lshift(1, 33)} => [:1 :-1 :2 :2]
        return {bit.rshift(-1, 28), bit.arshift(-256, 4), bit.rol(1, 33), bit.bxor(1, 3)} => [:15 :-16 :2 :2]
        return {bit.tohex(255), bit.tohex(-1, -4), bit.tohex(bit.bswap(1))} => [000000ff FFFF 01000000]
        return redis.sha1hex('') => da39a3ee5e6b4b0d3255bfef95601890afd80709
        redis.log(redis.LOG_WARNING, 'x') return redis.replicate_commands() => :1
        ",
    );
}

#[test]
fn cjson_round_trips_and_rejects_invalid_input() {
    assert_replies(
        r#"
        return cjson.encode({1, 0.1, 'a/"\n\1', true, cjson.null, {}}) => [1,0.1,"a\/\"\n\u0001",true,null,{}]
        return {cjson.encode({a = {[2] = 1}}), cjson.encode({[0] = 1})} => [{"a":[null,1]} {"0":1}]
        return cjson.decode(' { "a" : [1, -2.5e1, "x", {}] } ').a => [:1 :-25 x []]
        return cjson.decode('[null]')[1] == cjson.null => :1
        return cjson.decode('"\\u00e9\\ud83d\\ude00\\t"') == '\195\169\240\159\152\128\t' => :1
        local s = '\0\127\128\255\\' return cjson.decode(cjson.encode({[s] = s}))[s] == s => :1
        return type(select(2, pcall(cjson.decode, {}))) => string
        "#,
    );
    assert_errors(
        r#"
        cjson.decode('') => user_script:1: Expected value
        cjson.decode('[1,]') => Expected value
        cjson.decode('[1 2]') => Expected comma
        cjson.decode('{"a" 1}') => Expected colon
        cjson.decode('1 1') => Expected the end
        cjson.decode('"a') => Expected the end of the string
        cjson.decode('"\\ud83d"') => Expected escape code
        cjson.encode(0 / 0) => must not be NaN
        cjson.encode({type}) => function: type not supported
        cjson.encode({[1e9] = 1}) => excessively sparse
        "#,
    );
}

#[test]
fn script_error_reports_line_and_rolls_back() {
    let mut key = TestKey::new();
    let failing = call("redis.call('set', 'k', 'a')\n\nredis.call('incr', 'k')", "");
    let expected = format!(
        "-ERR value is not an integer or out of range script: {}, on @user_script:3. Its writes were undone.",
        failing.script.sha()
    );
    assert_eq!(key.run(&failing), expected);
    assert_eq!(key.state, KeyState::default());
    assert!(eval("#!lua\nerror('boom')").starts_with("-ERR user_script:2: boom script: "));
    assert!(eval("\nstring.find()").ends_with("on @user_script:2."));
    assert_errors(
        r"
        return x => user_script:1: Script attempted to access nonexistent global variable 'x'
        x = 1 => Attempt to modify a readonly table
        error({err = 'MY own'}) => -MY own script:
        error() => ERR unknown error
        redis.call() => at least one argument
        redis.call('get', {}) => must be strings or integers
        redis.call('nothing') => Unknown Redis command
        redis.call('get') => Wrong number of args
        redis.call('multi') => not allowed from script
        redis.setresp(4) => must be 2 or 3
        ",
    );
    // Returning an error, unlike raising one, does not roll back the script's writes.
    key.eval("redis.call('set', 'k', 'a') return {err = 'MY own'}", "");
    assert!(key.state.changed);
    key.eval("return redis.call('get', 'k')", "");
    assert!(key.state.changed, "an earlier change is still to be written");
}

#[test]
fn compile_rejects_bad_syntax_size_and_shebang() {
    let error = |source: &str| show(&compile(source).unwrap_err());
    assert!(
        error("\nreturn (")
            .starts_with("-ERR Error compiling script (new function): user_script:2:")
    );
    assert!(error(&" ".repeat(SOURCE_BYTES_MAX + 1)).contains("at most"));
    assert!(error("#!js\n").contains("Unexpected engine"));
    assert!(error("#!lua name=a\n").contains("Unknown lua shebang option"));
    assert!(error("#!lua flags=fast\n").contains("Unexpected flag"));
    let script = compile("return 1").unwrap();
    assert_eq!(script.sha(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    assert!(script.memory_bytes() < 1_000);
}

#[test]
fn read_only_script_cannot_write() {
    let read_only = |source| ScriptCall { read_only: true, ..call(source, "") };
    let mut key = TestKey::new();
    let rejected = "not allowed from read-only scripts";
    assert!(key.run(&read_only("redis.call('del', 'k')")).contains(rejected));
    assert!(key.run(&read_only("redis.call('blpop', 'k', 0)")).contains(rejected));
    assert!(eval("#!lua flags=allow-oom,no-writes\nredis.call('del', 'k')").contains(rejected));
    assert!(key.run(&read_only("#!lua\nreturn 1")).contains("with write flag"));
    assert_eq!(key.run(&read_only("return redis.call('exists', 'k')")), ":0");
}

#[test]
fn script_touching_second_key_is_rolled_back() {
    for touch in [
        "redis.call('get', KEYS[2])",
        "redis.pcall('del', 'k', 'other')",
        "pcall(redis.call, 'mset', 'k', 1, 'other', 2)",
        "xpcall(redis.call, type, 'rpoplpush', 'k', 'other')",
        "redis.pcall('blpop', 'k', 'other', 0)",
        "redis.pcall('sunion', 'k', 'other')",
        "redis.pcall('flushall')",
    ] {
        let mut key = TestKey::new();
        let error = key.eval(&format!("redis.call('set', 'k', 1) {touch} return 1"), "");
        assert!(error.starts_with("-ERR only one key changes"), "{error}");
        assert!(error.contains("nothing was applied"), "{error}");
        assert_eq!(key.state, KeyState::default());
    }
    let keyless = |source| ScriptCall { keys: Vec::new(), ..call(source, "") };
    assert_eq!(TestKey::new().run(&keyless("return redis.call('echo', 'a')")), "a");
    assert!(
        TestKey::new().run(&keyless("redis.call('get', 'k')")).starts_with("-ERR only one key")
    );
    assert_replies(
        r"
        redis.call('mset', 'k', 1, 'k', 2) return redis.call('mget', 'k', 'k') => [2 2]
        local r = redis.call r('incr', 'k') return {r('exists', 'k', 'k'), r('del', 'k', 'k')} => [:2 :1]
        ",
    );
}

#[test]
fn blocking_pop_in_script_does_not_wait() {
    assert_replies(
        r"
        return {redis.call('blpop', 'k', 0), redis.call('bzpopmin', 'k', 0)} => [_ _]
        redis.call('rpush', 'k', 'a', 'b') return redis.call('BRPOP', 'k', 'k', 0) => [k b]
        redis.call('zadd', 'k', 1, 'a', 2, 'b') return redis.call('bzpopmax', 'k', 0.5) => [k b 2]
        return redis.pcall('blpop', 'k', -1) => -ERR timeout is negative
        ",
    );
}

#[test]
fn script_needing_time_fails_until_clock_is_synchronized() {
    let mut key = TestKey::new();
    key.env.time_ms = None;
    let error = key.eval("redis.call('incr', 'k') redis.pcall('expire', 'k', 1)", "");
    assert!(error.starts_with("-TRYAGAIN"), "{error}");
    assert_eq!(key.state, KeyState::default());
}

#[test]
fn math_random_depends_only_on_seed() {
    let draw = "return {math.random(1e9), math.random(1e9)}";
    let first = eval(draw);
    eval("math.randomseed(1)");
    let mut key = TestKey::new();
    assert_eq!(key.eval(draw, ""), first);
    assert_ne!(key.eval(draw, ""), first);
}
