//! Scripts that try to exceed a limit, or to escape the sandbox with known Redis exploits.

use std::cell::Cell;

use super::{
    KeyState, SOURCE_BYTES_MAX, Script, TestKey, assert_errors, assert_replies, call, compile,
    eval, show,
};
use crate::script::sandbox;

#[test]
#[ignore = "second tier"]
fn infinite_loop_is_aborted_despite_pcall() {
    assert_errors(
        r"
        while true do end => 5000000 steps; nothing was applied
        while true do pcall(function() while true do end end) end => steps
        local function f() while true do end end while true do xpcall(error, f) end => steps
        while true do pcall(error) end => steps
        error(setmetatable({}, {__tostring = function() while true do end end})) => unknown error
        ",
    );
    let stretch = "n = n + 1 ".repeat(6_000);
    assert!(eval(&format!("local n = 0 while true do {stretch} end")).contains("steps"));
}

#[test]
#[ignore = "second tier"]
fn library_calls_count_towards_step_limit() {
    assert_errors(
        r"
        ('a'):rep(40):find(('a*'):rep(20) .. 'b') => steps
        ('a'):rep(8e6):find(('a'):rep(4e6) .. 'b', 1, true) => steps
        ('('):rep(1e6):find('%b()') => steps
        ('a'):rep(4e6):find('[' .. ('b'):rep(1e3) .. 'a]*') => steps
        ('a'):rep(1e6):gsub('(b?)', ('%1'):rep(1e5)) => steps
        ('a'):rep(1e6):match('[' .. ('b'):rep(1e6) .. 'a]*') => steps
        local s = ('a'):rep(4e6) while true do s:match('^a*()') end => steps
        local s = ('a'):rep(4e6) while true do s:find('b') end => steps
        local s = ('a'):rep(4e6) while true do s:sub(2) end => steps
        local s = ('a'):rep(4e6) while true do local _ = s .. 'b' end => steps
        local s = ('1'):rep(4e6) while true do tonumber(s) end => steps
        local s = ('a'):rep(4e6) while true do redis.sha1hex(s) end => steps
        while true do string.rep('a', 1e6) end => steps
        local t = {} for i = 1, 1e5 do t[i] = '' end while true do table.concat(t) end => steps
        local t = {} for i = 1, 1e5 do t[i] = i end while true do table.sort(t, rawequal) end => steps
        local t = {} while true do table.insert(t, 1, 0) end => steps
        local t = {} while true do unpack(t, 1, 7999) end => steps
        ",
    );
}

#[test]
fn optimize_comment_does_not_enable_optimizer() {
    assert!(eval("--!optimize 2\nreturn vector.create(1, 2, 3)").contains("nonexistent global"));
}

#[test]
fn deadline_aborts_script_and_rolls_back() {
    let polls = Cell::new(0);
    let is_late = move || polls.replace(polls.get() + 1) > 100;
    let endless = call("redis.call('incr', 'k') while true do pcall(type, 1) end", "");
    let mut key = TestKey::new();
    let error = show(&endless.run_with_deadline(&mut key.state, &mut key.env, is_late));
    assert!(error.contains("limit of time"), "{error}");
    assert_eq!(key.state, KeyState::default());
}

#[test]
fn deadline_interrupts_straight_line_code() {
    for code in [
        "x = s + 1 ".repeat(1_000),
        "x = t[s] ".repeat(1_000),
        format!("x = s{}", " + s".repeat(200)),
        format!("if s < s{} then end", " or s < s".repeat(500)),
        "for _ = s, 0 do end ".repeat(1_000),
        // An interrupt check in a branch that is never taken must not replace an inserted check.
        "x = -s if not s then type(s) end ".repeat(1_000),
        "x = -setmetatable(t, {__unm = function() x = s + s return -t end})".to_owned(),
    ] {
        let polls = Cell::new(0);
        let is_late = move || polls.replace(polls.get() + 1) > 40;
        let script = call(&format!("local s, t, x = '1', {{}} {code}"), "");
        let mut key = TestKey::new();
        let error = show(&script.run_with_deadline(&mut key.state, &mut key.env, is_late));
        assert!(error.contains("limit of time"), "{code:.40}: {error}");
    }
}

#[test]
fn interrupt_checks_preserve_jumps_and_line_numbers() {
    let add = "n = n + 1\n".repeat(300);
    let source = format!(
        "local n = 0
        for i = 1, 4 do if i % 2 == 0 then {add} elseif i > 2 then n = n * 2 end end
        for _ in pairs({{a = 1, b = 2}}) do {add} end
        repeat {add} if n > 2000 then break end until n < 0
        error('n' .. n)"
    );
    let error = eval(&source);
    assert!(error.contains("user_script:905: n2100"), "{error}");
    // Within a function, calls have another opcode, and an auxiliary word.
    let calls =
        "if n % 2 == 0 then n = n + ('abc'):len() else n = n + math.abs(-1) end\n".repeat(100);
    assert_eq!(eval(&format!("local function f(n) {calls} return n end return f(0)")), ":200");
    let long = format!("local n if n then {} end", "n=n+1 ".repeat(10_000));
    assert_eq!(eval(&long), "_");
    let too_long = format!("local n if n then {} end", "n=##########n ".repeat(3_000));
    assert!(compile(&too_long).is_err_and(|error| show(&error).contains("too long")));
}

#[test]
fn string_to_number_coercion_counts_towards_step_limit() {
    let many = "local s, t = ('0'):rep(4e6), {} for i = 1, 7000 do t[i] = s end";
    for start in
        ["math.max(0", "math.min(0", "string.char(0", "bit.bor(0", "string.format(('%d'):rep(7000)"]
    {
        assert_errors(&format!("{many} {start}, unpack(t)) => steps"));
    }
}

#[test]
fn script_memory_is_limited() {
    assert_errors(
        r"
        string.rep('a', 1e9) => 32 MiB of memory; nothing was applied
        pcall(string.rep, 'a', 1e9) return 1 => memory
        xpcall(string.rep, type, 'a', 1e9) return 1 => memory
        local s = 'a' while true do s = s .. s end => memory
        local t = {} while true do t = {t} end => memory
        local t = {} for i = 1, 1e9 do t[i] = i end => memory
        pcall(cjson.decode, '[' .. ('[1],'):rep(1e6) .. '1]') return 1 => memory
        redis.call('setrange', 'k', 4e7, 'a') => exceeds maximum allowed size
        ",
    );
    let mut large = call("return 1", "");
    large.args = vec![vec![0; super::MEMORY_BYTES_MAX].into()];
    assert!(TestKey::new().run(&large).contains("memory"));
    // Garbage does not count towards the memory limit.
    assert_replies("for i = 1, 100 do local _ = string.rep('a', 1e6) .. i end return 1 => :1");
}

#[test]
#[ignore = "second tier"]
fn script_commands_and_replies_are_limited() {
    assert_errors(
        r"
        while true do redis.pcall('ping') end => 100000 commands
        local s = ('a'):rep(1e6) while true do redis.pcall('set', 'k', s) end => 16 MiB of commands
        redis.call('sadd', 'k', ('a'):rep(1e6)) redis.pcall('srandmember', 'k', -1e5) => 16 MiB of commands
        for i = 1, 1e4 do redis.call('rpush', 'k', i) end => steps
        redis.call('sadd', 'k', ('a'):rep(2e6)) redis.call('sscan', 'k', 0, 'match', ('?'):rep(1e6)) => steps
        local s, t = ('a'):rep(1e6), {} for i = 1, 1e4 do t[i] = s end return t => 16 MiB of reply
        local t = {} for i = 1, 60 do t = {t, t} end return t => 16 MiB of reply
        local t = {} t[1] = t return t => 100 nested tables
        local t = {} t.map = {[t] = t} return t => 100 nested tables
        ",
    );
}

/// CVE-2022-0543.
#[test]
fn sandbox_exposes_only_allowed_globals() {
    let names =
        eval("local t = {} for name in pairs(_G) do t[#t + 1] = name end table.sort(t) return t");
    assert_eq!(
        names,
        "[ARGV KEYS _G _VERSION assert bit cjson error getmetatable ipairs math next pairs pcall rawequal \
         rawget rawset redis select server setmetatable string table tonumber tostring type unpack xpcall]"
    );
    assert_errors(
        r"
        package.loadlib('libc.so.6', 'system') => nonexistent global variable 'package'
        loadstring('return 1') => nonexistent global variable 'loadstring'
        string.dump(type) => attempt to call a nil value
        ('a'):pack() => attempt to call
        ",
    );
    assert_replies(
        "return {tostring({}), tostring(type), ('%*'):format({}), `{_G}`} => [table function table table]",
    );
}

/// CVE-2015-4335.
#[test]
fn precompiled_bytecode_is_rejected() {
    let luau = sandbox::compile(b"return 1").unwrap();
    for bytecode in [b"\x1bLuaQ".to_vec(), b"return 1\0 hidden".to_vec(), luau] {
        assert!(show(&Script::compile(bytecode.into()).unwrap_err()).contains("not bytecode"));
    }
}

/// CVE-2022-24735 and CVE-2025-46818.
#[test]
fn script_state_does_not_leak_between_runs() {
    let attack = "local seen, count = {}, 0
        local function visit(value)
          local meta = getmetatable(value)
          if type(meta) == 'table' then visit(meta) end
          if type(value) ~= 'table' or seen[value] or value == KEYS or value == ARGV then return end
          seen[value], count = true, count + 1
          assert(not pcall(rawset, value, 'left', 1) and not pcall(setmetatable, value, {}))
          assert(not pcall(table.insert, value, 1))
          for _, inner in pairs(value) do visit(inner) end
        end
        for _, root in ipairs({_G, '', 1, true, type, cjson.null}) do visit(root) end
        visit(nil)
        KEYS.left, ARGV[1] = 1, 1
        redis.setresp(3)
        return count";
    assert_eq!(eval(attack), ":9");
    assert_replies(
        "return {KEYS.left == nil, #ARGV, redis.call('get', 'k') == false} => [:1 :0 :1]",
    );
    assert_errors(
        r"
        redis.call = type => readonly
        KEYS = {} => readonly
        getmetatable('').__index = {} => readonly
        setmetatable('', {}) => table expected
        ",
    );
}

/// CVE-2022-24834, CVE-2024-31449 and CVE-2025-46817.
#[test]
fn huge_library_arguments_do_not_overflow() {
    assert_errors(
        r"
        local s, t = ('a'):rep(1e6), {} for i = 1, 5000 do t[i] = s end cjson.encode(t) => 16 MiB of JSON
        cjson.encode(('\0'):rep(4e6)) => 16 MiB of JSON
        local t = {} t.t = t cjson.encode(t) => excessive nesting
        cjson.decode(('['):rep(1e5)) => too many nested
        unpack({1, 2, 3}, -2, 2 ^ 31 - 1) => too many results
        unpack({1, 2, 3}, -2 ^ 31, 2 ^ 31 - 1) => too many results
        unpack({}, 0 / 0, 1) => too many results
        ('a'):rep(1e5):byte(1, -1) => too long
        string.rep('abc', 2 ^ 31 - 1) => too large
        ",
    );
    assert_replies("return bit.tohex(65535, -2 ^ 31) => 0000FFFF");
}

/// CVE-2025-49844 relied on garbage collection during parsing. Here the compiler does not use the VM, and a
/// script can neither invoke the garbage collector nor register finalizers.
#[test]
fn lua_gc_runs_no_script_code() {
    assert_errors(
        r"
        collectgarbage() => nonexistent global
        newproxy(true) => nonexistent global
        ",
    );
    let source = "local ran, weak = false, setmetatable({}, {__mode = 'v'})
        local meta = {__gc = function() ran = true end}
        local text = ('a'):rep(2e4):gsub('a', function()
          weak[1] = setmetatable({('b'):rep(1000)}, meta)
          return 'cd'
        end)
        return {ran, text == ('cd'):rep(2e4)}";
    assert_eq!(eval(source), "[_ :1]");
}

#[test]
fn deep_recursion_fails_without_crash() {
    assert_errors(
        r"
        local function f() return 1 + f() end f() => stack overflow
        local function f() ('a'):gsub('a', f) end f() => stack overflow
        local function f() table.sort({1, 2}, f) end f() => stack overflow
        local t = setmetatable({}, {__index = function(t, k) return t[k] end}) return t.a => stack overflow
        local function f() error(select(2, pcall(f)), 0) end f() => stack overflow
        ('a'):rep(300):find(('a?'):rep(300)) => too complex
        ",
    );
    for fragment in ["(", "{", "- ", "a..", "a+", "a.", "f(", "function() return ", "`{", "a::{"] {
        let source = format!("return {}", fragment.repeat(SOURCE_BYTES_MAX / fragment.len() - 10));
        assert!(compile(&source).is_err(), "{fragment}");
    }
    // The deepest nesting that the parser accepts must not overflow the thread's stack.
    let deep = format!("return {}1{}", "{".repeat(990), "}".repeat(990));
    assert!(compile(&deep).is_err_and(|error| show(&error).contains("registers")));
}
