//! No Redis script can crash a node by overflowing the native stack, during compilation or execution.

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, encode, has_prefix},
};
use serde_json::Value;

/// Just below the maximum size of a script.
const SOURCE_BYTES: usize = 65_000;

fn call(redis: &mut RedisClient, words: [&str; 3]) -> Value {
    redis.write(&encode(words)).unwrap();
    redis.read()
}

/// Returns scripts with the deepest syntax trees that fit in `SOURCE_BYTES`.
fn deeply_nested_scripts() -> Vec<String> {
    let mut sources = Vec::new();
    // The parser limits the length of each operator chain, but not the total depth of nested chains.
    for link in [".a", "[1]", "()", "''", "{}", ":a()", "+a", "<a", " and a", " or a"] {
        let chain = format!("){}", link.repeat(900));
        let layers = SOURCE_BYTES / chain.len();
        let deep = format!("{}a{}", "(".repeat(layers), chain.repeat(layers));
        sources.push(format!("return {deep}"));
        sources.push(format!("if {deep} then end"));
    }
    for (start, open, close) in [
        ("return ", "(", ")"),
        ("return ", "{", "}"),
        ("return ", "#", ""),
        ("return ", "a..", ""),
        ("return ", "`{", "}`"),
        ("return ", "if a then a else", ""),
        ("return ", "function() return ", " end"),
        ("type T = ", "{", "}"),
        ("type T = ", "(", ")"),
        ("type T = ", "()->", ""),
        ("type T = ", "T<", ">"),
    ] {
        for depth in [330, 490, 990, SOURCE_BYTES / (open.len() + close.len())] {
            sources.push(format!("{start}{} a{}", open.repeat(depth), close.repeat(depth)));
        }
    }
    sources
}

#[test]
#[ignore = "second tier"]
fn deeply_nested_scripts_do_not_overflow_native_stack() {
    let dev = DevCluster::with_nodes(1);
    let redis = &mut RedisClient::open_ready(&dev, 1);
    for source in deeply_nested_scripts() {
        let reply = call(redis, ["SCRIPT", "LOAD", &source]);
        let is_sha = reply.as_str().is_some_and(|sha| sha.len() == 40);
        assert!(
            is_sha || has_prefix(&reply, "-ERR Error compiling script (new function): user_script"),
            "{reply}"
        );
    }

    // Attributes are rejected: they enable the optimizer, whose recursion is not bounded by the source size.
    for attribute in ["@native", "@[native]"] {
        let source = format!("{attribute} local function f() end");
        let reply = call(redis, ["EVAL", &source, "0"]);
        assert!(reply.to_string().contains("got '@'"), "{reply}");
    }
    assert_eq!(call(redis, ["EVAL", "return 'a@native' -- @", "0"]), "a@native");

    // Nest each kind of callback up to Luau's depth limit, and call recursive library functions near it.
    for callback in [
        "string.gsub('a', 'a', f)",
        "table.sort({1, 2}, f)",
        "tostring(setmetatable({}, {__tostring = f}))",
        "local _ = setmetatable({}, {__index = f}).a",
        "local _ = setmetatable({}, {__concat = f}) .. 'a'",
        "for _ in f do end",
    ] {
        let source = format!(
            "local depth, cycle = 0, {{}} cycle.a = cycle
            local function f()
              depth = depth + 1
              if depth == 190 then
                pcall(cjson.encode, cycle)
                pcall(cjson.decode, ('['):rep(300))
                pcall(string.find, ('a'):rep(300), ('a?'):rep(300))
              end
              {callback}
            end
            f()"
        );
        let reply = call(redis, ["EVAL", &source, "0"]);
        assert!(reply.to_string().contains("stack overflow"), "{callback}: {reply}");
    }

    // Luau's garbage collector must traverse long chains of tables, metatables and closures.
    for link in ["{last}", "setmetatable({}, last)", "{function() return last end}"] {
        let source =
            format!("local t = {{}} for i = 1, 6e4 do local last = t t = {link} end return 1");
        assert_eq!(call(redis, ["EVAL", &source, "0"]), 1, "{link}");
    }
}
