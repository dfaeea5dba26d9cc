//! Lines on the terminal: progress, events and errors.

use std::io::{self, IsTerminal as _, Write as _};

use quorate_wire::ErrorBody;
use serde_json::json;

pub(crate) fn write_all(text: &str) {
    // Ignore errors here and below: a run must not fail because its progress cannot be shown.
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Prints a line that the next one overwrites. Does nothing without a terminal.
pub(crate) fn progress(text: &str) {
    if io::stderr().is_terminal() {
        write_all(&format!("\r\x1b[K{text}"));
    }
}

/// Prints a permanent line.
pub(crate) fn note(text: &str) {
    let start = if io::stderr().is_terminal() {
        "\r\x1b[K"
    } else {
        ""
    };
    write_all(&format!("{start}{}\n", text.trim_end()));
}

/// Prints an error: as text on stderr, and as JSON on stdout.
pub(crate) fn complain(body: &ErrorBody) {
    note(&format!("error: {}", body.message));
    let error = json!({ "error": { "code": body.code.as_str(), "message": body.message } });
    let _ = writeln!(io::stdout().lock(), "{error}");
}
