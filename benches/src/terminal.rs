//! Prints notes, errors and tables, and catches Ctrl-C.

use std::io::{self, Write as _};

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use quorate_wire::ErrorBody;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// Keeps SIGINT, SIGTERM and SIGHUP from ending the process. The future completes once one has arrived.
pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            biased; // The order does not matter.
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

/// Prints a line on stderr. Ignores errors: a run must not fail because nobody reads its progress.
pub(crate) fn print_note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", text.trim_end());
}

/// Warns that `program` is a debug build, which makes the measurements meaningless.
pub(crate) fn warn_unoptimised(program: &str) {
    print_note(&format!(
        "warning: {program} is an unoptimised build, so the results do not show Quorate's \
         performance; run `cargo build --release` and use the programs in target/release"
    ));
}

/// Prints an error: as text on stderr, and as JSON on stdout.
pub(crate) fn print_error(body: &ErrorBody) {
    print_note(&format!("error: {}", body.message));
    let error = json!({ "error": { "code": body.code.as_str(), "message": body.message } });
    let _ = writeln!(io::stdout().lock(), "{error}");
}

/// Formats a table without borders. All columns but the first are aligned to the right.
pub(crate) fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 3));
        if column.index > 0 {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}
