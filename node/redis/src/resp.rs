//! The Redis protocol (RESP), versions 2 and 3: parses commands and encodes replies.
//!
//! A command is an array of strings, or an inline line of words. The parser allocates memory only for bytes
//! received, never in advance for a declared length.

mod reply;

use std::slice;

use bytes::{Buf as _, Bytes, BytesMut};

pub(crate) use self::reply::format_double;
pub use self::reply::{Encoder, Reply};

/// The maximum number of arguments of a command.
const ARGUMENTS_MAX: i64 = 1 << 20;
/// Longest line, in bytes.
const LINE_LENGTH_MAX: usize = 64 << 10;
/// Longest argument, in bytes.
pub const ARGUMENT_BYTES_MAX: usize = 64 << 20;
/// After a longer argument the parser starts a new buffer, so that an idle connection frees the large one.
const LARGE_ARGUMENT_BYTES: usize = 8 << 10;
/// The largest command, in bytes and in arguments, of a client that has not authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
const UNAUTHENTICATED_ARGUMENTS_MAX: i64 = 10;
const UNAUTHENTICATED_INLINE_ARGUMENTS_MAX: usize = 64;
/// How many empty commands such a client may send. They get no reply, so nothing else limits their rate.
const UNAUTHENTICATED_EMPTY_COMMANDS_MAX: u8 = 32;

/// The name of a command and its arguments.
pub type Argv = Vec<Bytes>;

/// Returns the bytes of memory that a command's name and arguments occupy.
#[must_use]
pub fn argv_memory_bytes(argv: &[Bytes]) -> usize {
    argv.iter().map(|word| size_of::<Bytes>() + word.len()).sum()
}

/// Copies arguments for long-term storage. A parsed argument would keep the whole receive buffer alive.
#[must_use]
pub fn deep_copy_argv(argv: &[Bytes]) -> Argv {
    argv.iter().map(|word| Bytes::copy_from_slice(word)).collect()
}

/// Parses the commands of one connection.
#[derive(Debug, Default)]
pub struct Parser {
    buffer: BytesMut,
    /// A partly received command: the number of missing arguments, and the arguments so far.
    partial: Option<(i64, Argv)>,
    /// The memory used by the arguments in `partial`, in bytes.
    partial_bytes: usize,
    /// The length in bytes of the next argument, once its RESP length header has arrived.
    bulk_length: Option<usize>,
    unauthenticated_empty_commands: u8,
    /// True once the client has given a password. Until then, commands have to be short.
    pub authenticated: bool,
}

impl Parser {
    /// Returns the buffer to which the caller appends received bytes.
    pub const fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the bytes of memory that a partly received command occupies.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.partial_bytes + self.buffer.len()
    }

    /// Returns how many more bytes are needed to complete the current argument.
    #[must_use]
    pub fn bytes_to_finish_argument(&self) -> usize {
        let whole = self.bulk_length.map_or(0, |length| length + 2);
        whole.saturating_sub(self.buffer.len())
    }

    /// Returns the next command, or `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// If the input violates the protocol or a size limit. The connection must then be closed.
    pub fn next_command(&mut self) -> Result<Option<Argv>, String> {
        loop {
            let Some((left, argv)) = &mut self.partial else {
                match self.parse_first_line()? {
                    // No complete command yet: this was an empty line, or only the header of a RESP array.
                    Some(argv) if argv.is_empty() => {}
                    begun => return Ok(begun),
                }
                if !self.authenticated && self.partial.is_none() {
                    if self.unauthenticated_empty_commands == UNAUTHENTICATED_EMPTY_COMMANDS_MAX {
                        return Err("too many empty commands before authentication".to_owned());
                    }
                    self.unauthenticated_empty_commands += 1;
                }
                continue;
            };
            if *left == 0 {
                let argv = std::mem::take(argv);
                self.partial = None;
                self.partial_bytes = 0;
                return Ok(Some(argv));
            }
            let length = match self.bulk_length {
                Some(length) => length,
                None => match take_line(&mut self.buffer, "too big bulk count string")? {
                    None => return Ok(None),
                    Some(line) => self.parse_bulk_length(&line)?,
                },
            };
            self.bulk_length = Some(length);
            if self.buffer.len() < length + 2 {
                return Ok(None);
            }
            let word = self.buffer.split_to(length).freeze();
            self.buffer.advance(2);
            if length > LARGE_ARGUMENT_BYTES && self.buffer.len() < length {
                self.buffer = BytesMut::from(&self.buffer[..]);
            }
            self.bulk_length = None;
            if let Some((left, argv)) = &mut self.partial {
                *left -= 1;
                self.partial_bytes += argv_memory_bytes(slice::from_ref(&word));
                argv.push(word);
            }
        }
    }

    /// Parses an inline command, or an array header, for which it returns an empty `Argv`.
    fn parse_first_line(&mut self) -> Result<Option<Argv>, String> {
        match self.buffer.first() {
            None => Ok(None),
            Some(b'*') => {
                let Some(line) = take_line(&mut self.buffer, "too big mbulk count string")? else {
                    return Ok(None);
                };
                let count = parse_number(&line[1..]).filter(|count| *count <= ARGUMENTS_MAX);
                let count = count.ok_or("invalid multibulk length")?;
                if !self.authenticated && count > UNAUTHENTICATED_ARGUMENTS_MAX {
                    return Err("unauthenticated multibulk length".to_owned());
                }
                if count > 0 {
                    self.partial = Some((count, Argv::new()));
                }
                Ok(Some(Argv::new()))
            }
            Some(_) => {
                let Some(line) = take_line(&mut self.buffer, "too big inline request")? else {
                    return Ok(None);
                };
                let argv = split_inline_command(&line).ok_or("unbalanced quotes in request")?;
                if !self.authenticated && argv.len() > UNAUTHENTICATED_INLINE_ARGUMENTS_MAX {
                    return Err("unauthenticated inline request has too many words".to_owned());
                }
                Ok(Some(argv))
            }
        }
    }

    fn parse_bulk_length(&self, line: &[u8]) -> Result<usize, String> {
        let Some((b'$', length)) = line.split_first() else {
            let found = line.first().copied().map_or(' ', char::from);
            return Err(format!("expected '$', got '{found}'"));
        };
        let length = parse_number(length).and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= ARGUMENT_BYTES_MAX);
        let length = length.ok_or("invalid bulk length")?;
        if !self.authenticated && UNAUTHENTICATED_BYTES_MAX < self.partial_bytes + length {
            return Err("unauthenticated bulk length".to_owned());
        }
        Ok(length)
    }
}

/// Takes one line from the buffer, without its line ending. `None` if the line is incomplete.
fn take_line(buffer: &mut BytesMut, too_long: &str) -> Result<Option<Bytes>, String> {
    let searched = &buffer[..buffer.len().min(LINE_LENGTH_MAX)];
    let Some(end) = searched.iter().position(|byte| *byte == b'\n') else {
        if buffer.len() >= LINE_LENGTH_MAX {
            return Err(too_long.to_owned());
        }
        return Ok(None);
    };
    let mut line = buffer.split_to(end + 1).freeze();
    line.truncate(end);
    if line.last() == Some(&b'\r') {
        line.truncate(end - 1);
    }
    Ok(Some(line))
}

fn parse_number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits an inline command into words. Quotes hold a word together, and double quotes allow escapes.
/// `None` if the quotes are not balanced.
fn split_inline_command(line: &[u8]) -> Option<Argv> {
    // The words share one buffer, because an allocation for each would be far larger than a short word.
    let mut words = Vec::with_capacity(line.len());
    let mut bounds = vec![0];
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let mut quote = None;
        loop {
            let Some((&first, after)) = rest.split_first() else {
                if quote.is_some() {
                    return None;
                }
                break;
            };
            rest = after;
            match (quote, first) {
                (Some(open), _) if first == open => {
                    // As in Redis, a closing quote must be followed by whitespace or the end of the line.
                    if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                        return None;
                    }
                    quote = None;
                }
                (Some(b'"'), b'\\') => rest = unescape(rest, &mut words)?,
                (Some(_), b'\\') if rest.first() == Some(&b'\'') => {
                    words.push(b'\'');
                    rest = &rest[1..];
                }
                (None, b'"' | b'\'') => quote = Some(first),
                (None, _) if first.is_ascii_whitespace() => break,
                _ => words.push(first),
            }
        }
        bounds.push(words.len());
        rest = rest.trim_ascii_start();
    }
    let words = Bytes::from(words);
    Some(bounds.windows(2).map(|word| words.slice(word[0]..word[1])).collect())
}

/// Decodes the escape sequence after a backslash into `word`, and returns the rest of the input.
fn unescape<'a>(rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    if let [b'x', high, low, after @ ..] = rest
        && let (Some(high), Some(low)) =
            (char::from(*high).to_digit(16), char::from(*low).to_digit(16))
    {
        word.push(u8::try_from(high * 16 + low).ok()?);
        return Some(after);
    }
    let (first, after) = rest.split_first()?;
    word.push(match first {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => *other,
    });
    Some(after)
}

#[cfg(test)]
mod tests;
