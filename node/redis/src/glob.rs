//! Patterns as in `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]` and `\` before a character.

/// True if the text matches the pattern.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut seen) = (0, 0);
    // For backtracking: the position of the last `*` in the pattern, and where its match ends in the text.
    let mut star: Option<(usize, usize)> = None;
    while seen < text.len() {
        let step = match pattern.get(at) {
            Some(b'*') => {
                star = Some((at, seen));
                at += 1;
                continue;
            }
            Some(_) => one(&pattern[at..], text[seen]),
            None => None,
        };
        if let Some(length) = step {
            at += length;
            seen += 1;
        } else if let Some((place, covered)) = star {
            star = Some((place, covered + 1));
            (at, seen) = (place + 1, covered + 1);
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// If the pattern's first element (such as `?` or `[a-z]`) matches the character, returns its length
/// in bytes.
fn one(pattern: &[u8], character: u8) -> Option<usize> {
    match *pattern {
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (escaped == character).then_some(2),
        [b'[', ..] => class(pattern, character),
        [first, ..] => (first == character).then_some(1),
        [] => None,
    }
}

fn class(pattern: &[u8], character: u8) -> Option<usize> {
    let negated = pattern.get(1) == Some(&b'^');
    let mut at = 1 + usize::from(negated);
    let mut found = false;
    while let Some(byte) = pattern.get(at) {
        match (*byte, pattern.get(at + 1), pattern.get(at + 2)) {
            (b']', ..) => break,
            (b'\\', Some(escaped), _) => {
                found |= *escaped == character;
                at += 2;
            }
            (first, Some(b'-'), Some(last)) => {
                let range = first.min(*last)..=first.max(*last);
                found |= range.contains(&character);
                at += 3;
            }
            (single, ..) => {
                found |= single == character;
                at += 1;
            }
        }
    }
    (found != negated).then_some((at + 1).min(pattern.len()))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn patterns_match_as_in_redis() {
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
            assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes()),
                fits,
                "{pattern} {text}"
            );
        }
    }
}
