//! The output of commands.
//!
//! Results go to stdout, as a table or as JSON. Notes and progress go to stderr. If stdout is a closed pipe,
//! the program exits quietly.
//!
//! All output passes through this module, which escapes control characters, so commands may print text from
//! anybody. Only data (JSON, values and exports) that goes to a pipe or a file stays exact.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, IsTerminal as _, Write},
    os::fd::AsFd as _,
    sync::LazyLock,
};

use quorate_view::{
    data::ValueView,
    escape::{escape_bytes, escape_text},
};
use serde::Serialize;
use serde_json::{json, value::RawValue};

use crate::failure::{Failure, MESSAGE_BYTES_MAX};

static IS_STDOUT_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// The format of a command's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// A human-readable table.
    #[default]
    Table,
    /// One JSON object, or one per line for streams.
    Json,
}

/// Converts clap's error for arguments that cannot be parsed.
pub(crate) fn usage_failure_from_clap(error: &clap::Error) -> Failure {
    let text = error.to_string();
    Failure::usage(text.trim_start_matches("error: ").trim_end())
}

/// The destination of a command's result: stdout, or the single line of JSON that `quorate shell` prints for
/// each command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    format: OutputFormat,
    sink: OutputSink,
}

#[derive(Debug)]
enum OutputSink {
    Stdout(BufWriter<ExitOnBrokenPipeStdout>),
    Captured(Box<RawValue>),
    CapturedItems(Vec<Box<RawValue>>),
}

impl CommandOutput {
    /// Prints results to stdout.
    pub(crate) fn stdout(format: OutputFormat) -> Self {
        let sink = OutputSink::Stdout(BufWriter::new(ExitOnBrokenPipeStdout));
        Self { format, sink }
    }

    /// Captures the result as JSON for [`into_captured`](Self::into_captured), instead of printing it.
    pub(crate) fn capturing() -> Self {
        Self {
            format: OutputFormat::Json,
            sink: OutputSink::Captured(quorate_view::json_text(json!({}))),
        }
    }

    pub(crate) const fn format(&self) -> OutputFormat {
        self.format
    }

    /// Returns whether the output is captured for a program that drives `quorate shell`, which expects
    /// exactly one result per command.
    pub(crate) const fn is_captured(&self) -> bool {
        !matches!(self.sink, OutputSink::Stdout(_))
    }

    /// Returns the captured result. A stream becomes an object with the array `items`.
    pub(crate) fn into_captured(self) -> Box<RawValue> {
        match self.sink {
            OutputSink::Captured(value) => value,
            OutputSink::CapturedItems(items) => {
                quorate_view::json_text(BTreeMap::from([("items", items)]))
            }
            OutputSink::Stdout(_) => quorate_view::json_text(json!({})),
        }
    }

    /// Writes the complete result of a command, as JSON or as human-readable lines.
    pub(crate) fn print(
        &mut self,
        view: impl Serialize,
        lines: impl FnOnce() -> Vec<String>,
    ) -> Result<(), Failure> {
        match (&mut self.sink, self.format) {
            (OutputSink::Captured(_) | OutputSink::CapturedItems(_), _) => {
                self.sink = OutputSink::Captured(quorate_view::json_text(view));
            }
            (OutputSink::Stdout(out), OutputFormat::Json) => {
                writeln!(out, "{}", quorate_view::json_text(view))?;
            }
            (OutputSink::Stdout(out), OutputFormat::Table) => {
                for text in lines() {
                    writeln!(out, "{}", escape_text(text, usize::MAX))?;
                }
            }
        }
        self.flush()
    }

    /// Starts a stream of items, which may be empty.
    pub(crate) fn begin_item_stream(&mut self) {
        if self.is_captured() {
            self.sink = OutputSink::CapturedItems(Vec::new());
        }
    }

    /// Writes one item of a stream.
    pub(crate) fn print_item<V: Serialize>(
        &mut self,
        view: impl FnOnce() -> V,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        match (&mut self.sink, self.format) {
            (OutputSink::CapturedItems(items), _) => items.push(quorate_view::json_text(view())),
            (OutputSink::Captured(_), _) => {}
            (OutputSink::Stdout(out), OutputFormat::Json) => {
                writeln!(out, "{}", quorate_view::json_text(view()))?;
            }
            (OutputSink::Stdout(out), OutputFormat::Table) => {
                writeln!(out, "{}", escape_text(text(), usize::MAX))?;
            }
        }
        Ok(())
    }

    /// Writes one item of a stream to stdout as raw bytes. For `quorate shell`, collects `view` instead.
    pub(crate) fn print_raw_item<V: Serialize>(
        &mut self,
        bytes: &[u8],
        view: impl FnOnce() -> V,
    ) -> Result<(), Failure> {
        if let OutputSink::Stdout(out) = &mut self.sink {
            out.write_all(bytes)?;
            out.write_all(b"\n")?;
            return Ok(());
        }
        self.print_item(view, String::new)
    }

    /// Writes bytes to the command's output: unchanged, unless it is a terminal.
    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match &mut self.sink {
            OutputSink::Captured(_) | OutputSink::CapturedItems(_) => {
                self.sink = OutputSink::Captured(quorate_view::json_text(ValueView::new(bytes)));
            }
            OutputSink::Stdout(out) => out.write_all(bytes)?,
        }
        self.flush()
    }

    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        if let OutputSink::Stdout(out) = &mut self.sink {
            out.flush()?;
        }
        Ok(())
    }
}

/// The standard output. A write to it ends the program if the reader has closed the pipe.
#[derive(Debug)]
struct ExitOnBrokenPipeStdout;

impl Write for ExitOnBrokenPipeStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_stdout(bytes).inspect_err(exit_if_pipe_closed).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().inspect_err(exit_if_pipe_closed)
    }
}

/// Returns standard output as a file, to find out its type or to sync it.
pub(crate) fn stdout_as_file() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Writes to stdout, escaped if that is a terminal. Unlike the other functions, returns a broken pipe.
pub(crate) fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let escaped = IS_STDOUT_TERMINAL.then(|| escape_bytes(bytes));
    let mut out = io::stdout().lock();
    out.write_all(escaped.as_ref().map_or(bytes, String::as_bytes))?;
    out.flush()
}

/// Prints `lines` to stdout. On a terminal, they replace the screen's content; elsewhere they are appended.
pub(super) fn draw_screen(lines: &[String], is_first: bool) -> Result<(), Failure> {
    // On a terminal, erase the rest of each line and of the screen, which may show the previous result.
    let (start, line_end, end) = match (*IS_STDOUT_TERMINAL, is_first) {
        (true, true) => ("\x1b[2J\x1b[H", "\x1b[K\n", "\x1b[J"),
        (true, false) => ("\x1b[H", "\x1b[K\n", "\x1b[J"),
        (false, true) => ("", "\n", ""),
        (false, false) => ("\n", "\n", ""),
    };
    let body: String = lines.iter().map(|line| escape_text(line, usize::MAX) + line_end).collect();
    let screen = [start, &body, end].concat();
    io::stdout().write_all(screen.as_bytes()).inspect_err(exit_if_pipe_closed)?;
    Ok(ExitOnBrokenPipeStdout.flush()?)
}

/// Exits with code 0 if a write to stdout failed with a broken pipe, as in `quorate keys b | head`.
pub(crate) fn exit_if_pipe_closed(error: &io::Error) {
    if error.kind() == io::ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
}

/// Prints a failure, and returns its exit code.
pub(crate) fn print_failure(failure: &Failure, format: OutputFormat) -> u8 {
    match format {
        OutputFormat::Json => {
            let _ = print_line(&failure.to_json().to_string());
        }
        OutputFormat::Table => {
            print_to_stderr(&format!("error: {failure}"));
            if let Some(advice) = &failure.advice {
                print_to_stderr(&format!("hint: {advice}"));
            }
        }
    }
    failure.code.exit_code()
}

/// Writes one line to stdout, escaped even in a pipe. For stored data, use [`CommandOutput`].
pub(crate) fn print_line(text: &str) -> Result<(), Failure> {
    Ok(ExitOnBrokenPipeStdout.write_all((escape_text(text, usize::MAX) + "\n").as_bytes())?)
}

/// Writes a warning or a progress message to stderr.
pub(crate) fn print_to_stderr(text: &str) {
    // Ignore errors: a note is not essential.
    let _ = writeln!(io::stderr().lock(), "{}", escape_text(text, MESSAGE_BYTES_MAX));
}
