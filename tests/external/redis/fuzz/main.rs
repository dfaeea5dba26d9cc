//! Any bytes from a Redis client: they are parsed alike however they arrive, no command panics, and
//! every value that results can be stored and read again.

#![no_main]

use quorate_redis::{
    command::{Scope, KeyCommand, find},
    Env,
    resp::{Parser, Words},
    value::{KeyState, Value},
};

/// Parses `bytes` in pieces of this size. Returns the commands, and any error that ends the connection.
fn parse(bytes: &[u8], piece: usize) -> (Vec<Words>, Option<String>) {
    let (mut parser, mut commands) = (Parser::default(), Vec::new());
    parser.trusted = bytes.len().is_multiple_of(2);
    for piece in bytes.chunks(piece) {
        parser.buffer().extend_from_slice(piece);
        while let Some(command) = parser.command().transpose() {
            match command {
                Ok(words) => commands.push(words),
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let parsed = parse(bytes, usize::MAX);
    assert_eq!(parsed, parse(bytes, 7));
    let (mut entry, mut env) = (KeyState::default(), Env::new(1));
    env.time_ms = Some(1_700_000_000_000);
    for words in parsed.0 {
        let Ok(command) = find(&words) else { continue };
        let (Scope::Key(apply) | Scope::Each(apply, ..)) = command.scope else {
            continue;
        };
        KeyCommand::new(command, apply, words[2..].to_vec()).run(&mut entry, &mut env);
        if let Some(value) = &entry.value {
            let stored = value.encode();
            if stored.len() > 10_000 {
                return; // Large values only cost time.
            }
            assert_eq!(Value::decode(&stored).as_ref(), Some(value));
        }
    }
});
