//! Tests of the RESP parser and encoder.

use proptest::prelude::*;

use super::*;

fn parser(bytes: &[u8]) -> Parser {
    let mut parser = Parser { authenticated: true, ..Parser::default() };
    parser.buffer().extend_from_slice(bytes);
    parser
}

fn parse_all(bytes: &[u8]) -> Result<Vec<Argv>, String> {
    let mut parser = parser(bytes);
    let mut commands = Vec::new();
    while let Some(words) = parser.next_command()? {
        commands.push(words);
    }
    Ok(commands)
}

#[test]
fn parser_accepts_array_and_inline_commands() {
    let bytes = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n\r\n*-1\r\n*0\r\nset k \"a b\\x00\\n\"\nPING\r\n";
    let commands = parse_all(bytes).unwrap();
    let expected: [&[&[u8]]; 3] = [&[b"GET", b"k"], &[b"set", b"k", b"a b\0\n"], &[b"PING"]];
    assert_eq!(commands, expected);
}

#[test]
fn inline_command_has_many_words_only_after_authentication() {
    let line = format!("sadd k{}\r\n", " 1".repeat(10_000));
    assert_eq!(parse_all(line.as_bytes()).unwrap()[0].len(), 10_002);
    let mut unauthenticated = parser(line.as_bytes());
    unauthenticated.authenticated = false;
    unauthenticated.next_command().unwrap_err();
}

#[test]
fn parser_accepts_command_byte_by_byte() {
    let bytes = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n";
    let mut parser = parser(b"");
    for (at, byte) in bytes.iter().enumerate() {
        assert_eq!(parser.next_command(), Ok(None), "{at}");
        parser.buffer().extend_from_slice(&[*byte]);
    }
    assert_eq!(parser.next_command().unwrap().unwrap()[2], b"a\r\nb"[..]);
}

#[test]
fn protocol_errors_have_specific_messages() {
    for (bytes, error) in [
        (&b"*3000000000\r\n"[..], "invalid multibulk length"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*1\r\nfoo\r\n", "expected '$', got 'f'"),
        (b"*1\r\n$-10\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999\r\n", "invalid bulk length"),
        (b"set \"\"\"k\"\"\" v\r\n", "unbalanced quotes in request"),
        (&vec![b'a'; LINE_LENGTH_MAX], "too big inline request"),
    ] {
        assert_eq!(parse_all(bytes), Err(error.to_owned()));
    }
    let mut unauthenticated = Parser::default();
    unauthenticated.buffer().extend_from_slice(b"*1\r\n$100000\r\n");
    assert_eq!(unauthenticated.next_command(), Err("unauthenticated bulk length".to_owned()));
}

#[test]
fn unauthenticated_size_limit_covers_whole_command() {
    let mut unauthenticated = Parser::default();
    let word = [&b"$9000\r\n"[..], &[b'x'; 9_000], b"\r\n"].concat();
    unauthenticated.buffer().extend_from_slice(b"*9\r\n");
    unauthenticated.buffer().extend_from_slice(&word);
    assert_eq!(unauthenticated.next_command(), Ok(None));
    assert!((9_000..9_100).contains(&unauthenticated.buffered_bytes()));
    unauthenticated.buffer().extend_from_slice(&word);
    assert_eq!(unauthenticated.next_command(), Err("unauthenticated bulk length".to_owned()));
}

#[test]
fn replies_encode_as_resp2_and_resp3() {
    let reply = Reply::Array(vec![
        Reply::OK,
        Reply::Nil,
        Reply::Double(1.5),
        Reply::Map(vec![(Reply::bulk_text("a"), Reply::Integer(-1))]),
        Reply::error("no\nline"),
    ]);
    let written = |version| {
        let mut out = BytesMut::new();
        assert!(Encoder::new(reply.clone(), version).encode_next_chunk(&mut out, usize::MAX));
        String::from_utf8(out.to_vec()).unwrap()
    };
    let old = "*5\r\n+OK\r\n$-1\r\n$3\r\n1.5\r\n*2\r\n$1\r\na\r\n:-1\r\n-ERR no line\r\n";
    assert_eq!(written(2), old);
    let new = "*5\r\n+OK\r\n_\r\n,1.5\r\n%1\r\n$1\r\na\r\n:-1\r\n-ERR no line\r\n";
    assert_eq!(written(3), new);
}

#[test]
fn huge_reply_is_encoded_incrementally() {
    let value = Reply::Bulk(vec![0; 1 << 20].into());
    let mut encoder = Encoder::new(Reply::Array(vec![value; 100_000]), 2);
    let mut out = BytesMut::new();
    assert!(!encoder.encode_next_chunk(&mut out, 1_000));
    assert!(out.starts_with(b"*100000\r\n$1048576\r\n") && out.len() < 2 << 20);
}

#[test]
fn doubles_are_formatted_like_redis() {
    for (number, text) in [
        (0.1, "0.1"),
        (3.0, "3"),
        (-0.0, "-0"),
        (1e17, "1e+17"),
        (1e-7, "1e-7"),
        (f64::NEG_INFINITY, "-inf"),
    ] {
        assert_eq!(format_double(number), text);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(2_000)))]

    /// For a long run: `PROPTEST_CASES=10000000 cargo test -p quorate-redis --release any_bytes`.
    #[test]
    fn parsing_any_bytes_is_independent_of_chunking(
        chunks in proptest::collection::vec(
            prop_oneof![
                Just(b"*".to_vec()), Just(b"$".to_vec()), Just(b"\r\n".to_vec()), Just(b"3".to_vec()),
                Just(b"-1".to_vec()), Just(b"\"".to_vec()), Just(b"GET".to_vec()),
                proptest::collection::vec(any::<u8>(), 0..5),
            ],
            0..40,
        )
    ) {
        let whole = chunks.concat();
        let at_once = parse_all(&whole);
        let mut parser = parser(b"");
        let mut commands = Vec::new();
        let mut ended = Ok(());
        for chunk in chunks {
            parser.buffer().extend_from_slice(&chunk);
            loop {
                match parser.next_command() {
                    Ok(Some(words)) => commands.push(words),
                    Ok(None) => break,
                    Err(error) => {
                        ended = Err(error);
                        break;
                    }
                }
            }
            if ended.is_err() {
                break;
            }
        }
        prop_assert_eq!(at_once, ended.map(|()| commands));
    }
}

#[test]
fn empty_commands_are_limited_before_authentication() {
    for (authenticated, repeats, is_ok) in [(false, 8, true), (false, 99, false), (true, 99, true)]
    {
        for empty in ["\n", " \r\n", "*0\r\n"] {
            let mut parser = Parser { authenticated, ..Parser::default() };
            parser.buffer().extend_from_slice(empty.repeat(repeats).as_bytes());
            assert_eq!(parser.next_command().is_ok(), is_ok, "{empty:?}");
        }
    }
}
