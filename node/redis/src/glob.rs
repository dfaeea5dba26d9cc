//! Patterns as in `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]` and `\` before a character.
//!
//! A pattern becomes an automaton with one bit for each state (the Shift-And algorithm). It never backtracks,
//! so the time of a match is linear in the text.

use std::ops::RangeInclusive;

use crate::resp::Reply;

/// The maximum length of a pattern, in bytes.
pub const PATTERN_BYTES_MAX: usize = 1 << 10;
/// The number of automaton states in a [`AutomatonBlock`], one per bit.
const STATES_PER_BLOCK: usize = u64::BITS as usize;

/// A compiled pattern. It takes 2 KiB for every 64 elements. An element matches one byte of the text.
#[derive(Clone, Debug)]
pub struct Glob {
    blocks: Vec<AutomatonBlock>,
    elements: usize,
}

/// The transitions of 64 automaton states. In state N, the first N pattern elements have matched.
#[derive(Clone, Debug)]
struct AutomatonBlock {
    /// For each input byte, the states whose next pattern element contains that byte.
    byte_masks: [u64; 256],
    /// The states whose next pattern element is negated: `[^...]`, or `?` as a negated empty set.
    negation_mask: u64,
    /// The states at a `*`, which stay active on any input byte.
    star_mask: u64,
}

impl AutomatonBlock {
    const EMPTY_BLOCK: Self = Self { byte_masks: [0; 256], negation_mask: 0, star_mask: 0 };

    fn add_byte_range_transition(&mut self, state: u64, bytes: RangeInclusive<u8>) {
        for byte in bytes {
            self.byte_masks[usize::from(byte)] |= state;
        }
    }

    /// Parses a character class after its `[`, and returns the rest of the pattern.
    fn parse_character_class<'a>(&mut self, state: u64, mut pattern: &'a [u8]) -> &'a [u8] {
        if let [b'^', rest @ ..] = pattern {
            self.negation_mask |= state;
            pattern = rest;
        }
        loop {
            let (first, last, rest) = match pattern {
                [] => return pattern,
                [b']', rest @ ..] => return rest,
                [first, b'-', last, rest @ ..] if *first != b'\\' => (first, last, rest),
                [b'\\', single, rest @ ..] | [single, rest @ ..] => (single, single, rest),
            };
            self.add_byte_range_transition(state, *first.min(last)..=*first.max(last));
            pattern = rest;
        }
    }
}

impl Glob {
    /// Compiles a pattern.
    ///
    /// # Errors
    ///
    /// If it is longer than [`PATTERN_BYTES_MAX`].
    pub fn new(mut pattern: &[u8]) -> Result<Self, Reply> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Reply::error(&format!(
                "a pattern must be at most {PATTERN_BYTES_MAX} bytes"
            )));
        }
        let mut blocks = vec![AutomatonBlock::EMPTY_BLOCK; pattern.len() / STATES_PER_BLOCK + 1];
        let mut elements = 0;
        loop {
            let block = &mut blocks[elements / STATES_PER_BLOCK];
            let state = 1 << (elements % STATES_PER_BLOCK);
            pattern = match pattern {
                [] => break,
                [b'*', rest @ ..] => {
                    block.star_mask |= state;
                    pattern = rest;
                    continue;
                }
                [b'?', rest @ ..] => {
                    block.negation_mask |= state;
                    rest
                }
                [b'[', rest @ ..] => block.parse_character_class(state, rest),
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                    block.add_byte_range_transition(state, *byte..=*byte);
                    rest
                }
            };
            elements += 1;
        }
        blocks.truncate(elements / STATES_PER_BLOCK + 1);
        Ok(Self { blocks, elements })
    }

    /// True if the text matches.
    #[must_use]
    pub fn matches(&self, text: &[u8]) -> bool {
        if text.len() < self.elements {
            return false;
        }
        let mut active = [0_u64; PATTERN_BYTES_MAX / STATES_PER_BLOCK + 1];
        active[0] = 1;
        for byte in text {
            let mut carry = 0;
            let mut any = 0;
            for (states, block) in active.iter_mut().zip(&self.blocks) {
                let advancing =
                    *states & (block.byte_masks[usize::from(*byte)] ^ block.negation_mask);
                *states = (*states & block.star_mask) | (advancing << 1) | carry;
                carry = advancing >> (STATES_PER_BLOCK - 1);
                any |= *states;
            }
            if any == 0 {
                return false;
            }
        }
        (active[self.elements / STATES_PER_BLOCK] >> (self.elements % STATES_PER_BLOCK)) & 1 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &[u8], text: &[u8]) -> bool {
        Glob::new(pattern).unwrap().matches(text)
    }

    #[test]
    fn glob_matches_at_every_length_up_to_limit() {
        for length in 2..=PATTERN_BYTES_MAX {
            let text = vec![b'a'; length];
            let starred = [b"*", &text[2..], b"b"].concat();
            assert!(matches(&text, &text) && !matches(&text[1..], &text));
            assert!(matches(&starred, &[&text[..], b"b"].concat()) && !matches(&starred, &text));
        }
        assert!(Glob::new(&[b'a'; PATTERN_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn glob_matches_like_redis() {
        for (pattern, text, fits) in [
            ("*", "", true),
            ("h?llo", "hallo", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeello", true),
            ("h[ae]llo", "hello", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h\\*llo", "h*llo", true),
            ("h\\*llo", "hello", false),
            ("*a*b*c", "xxaxxbxxbc", true),
            ("*a*b*c", "xxaxxbxxbcd", false),
            ("[abc", "a", true),
            ("foo*", "fo", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), fits, "{pattern} {text}");
        }
    }
}
