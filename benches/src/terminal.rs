//! Prints notes, errors and tables, and catches Ctrl-C.

use std::{
    future::poll_fn,
    io::{self, Write as _},
    task::Poll,
};

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use procfs_core::{FromRead as _, process::Status};
use quorate_wire::ErrorBody;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// Keeps SIGINT, SIGTERM and SIGHUP from ending the process. The future completes once one has arrived. Under
/// `nohup`, SIGHUP stays ignored.
pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    kinds.extend(Some(SignalKind::hangup()).filter(|kind| !is_ignored(*kind)));
    let mut signals = kinds.into_iter().map(signal).collect::<io::Result<Vec<_>>>()?;
    Ok(poll_fn(move |context| {
        let has_arrived = signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
        if has_arrived { Poll::Ready(()) } else { Poll::Pending }
    }))
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = Status::from_file("/proc/self/status");
    status.is_ok_and(|status| status.sigign & (1 << (kind.as_raw_value() - 1)) != 0)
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
