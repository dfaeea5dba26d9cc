//! Reads lines from stdin; on a terminal with editing, completion and history.
//!
//! Reading blocks, so it happens in a separate thread, and connections stay alive meanwhile. The
//! thread reads one line at a time, on request, so that the prompt does not appear within the
//! output of a command.

use std::{
    io::{BufRead as _, IsTerminal as _},
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
};

use rustyline::{CompletionType, Config, Editor, error::ReadlineError, history::DefaultHistory};
use tokio::sync::mpsc;

use super::tab_completion::LineCompleter;
use crate::files::state_dir;

/// What Ctrl-C does at the prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CtrlCAction {
    /// Clears the line.
    ClearLine,
    /// Ends the input.
    EndInput,
}

/// The lines of stdin.
#[derive(Debug)]
pub(crate) struct PromptLineReader {
    line_requests: SyncSender<()>,
    lines: mpsc::Receiver<Vec<u8>>,
    is_line_pending: bool,
    terminal: bool,
}

impl PromptLineReader {
    pub(crate) fn spawn_stdin_reader(
        text: &'static str,
        interrupt: CtrlCAction,
        completer: LineCompleter,
    ) -> Self {
        let terminal = std::io::stdin().is_terminal();
        let (line_requests, requests) = sync_channel(1);
        let (sender, lines) = mpsc::channel(1);
        thread::spawn(move || {
            if terminal {
                read_with_editor(text, interrupt, completer, &requests, &sender);
            } else {
                read_plain_lines(&requests, &sender);
            }
        });
        Self { line_requests, lines, is_line_pending: false, terminal }
    }

    pub(crate) const fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// The next line, without its newline. `None` at the end of the input. Cancel-safe.
    pub(crate) async fn next_line(&mut self) -> Option<Vec<u8>> {
        if !self.is_line_pending {
            self.line_requests.send(()).ok()?;
            self.is_line_pending = true;
        }
        let line = self.lines.recv().await;
        self.is_line_pending = false;
        line
    }
}

fn read_plain_lines(requests: &Receiver<()>, sender: &mpsc::Sender<Vec<u8>>) {
    let mut input = std::io::stdin().lock();
    while requests.recv().is_ok() {
        let mut line = Vec::new();
        match input.read_until(b'\n', &mut line) {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        line.truncate(line.strip_suffix(b"\n").map_or(line.len(), <[u8]>::len));
        if sender.blocking_send(line).is_err() {
            return;
        }
    }
}

fn read_with_editor(
    text: &str,
    interrupt: CtrlCAction,
    completer: LineCompleter,
    requests: &Receiver<()>,
    sender: &mpsc::Sender<Vec<u8>>,
) {
    // The first Tab completes the common prefix of all candidates, the next one lists them.
    let listing = Config::builder().completion_type(CompletionType::List);
    let Ok(mut editor) = Editor::<LineCompleter, DefaultHistory>::with_config(listing.build())
    else {
        return read_plain_lines(requests, sender);
    };
    editor.set_helper(Some(completer));
    let history = state_dir().map(|dir| dir.join("history"));
    if let Some(path) = &history {
        // Ignore errors: the history file does not exist on the first run.
        let _ = editor.load_history(path);
    }
    while requests.recv().is_ok() {
        let line = match editor.readline(text) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) if interrupt == CtrlCAction::ClearLine => String::new(),
            Err(_) => return,
        };
        if !line.trim().is_empty() {
            let _ = editor.add_history_entry(&line);
            if let Some(path) = &history {
                // Ignore errors: the history is not essential.
                let _ = editor.save_history(path);
            }
        }
        if sender.blocking_send(line.into_bytes()).is_err() {
            return;
        }
    }
}
