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

use super::complete::LineCompleter;
use crate::cli::files::state_dir;

/// What Ctrl-C does at the prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interrupt {
    /// Clears the line.
    Clears,
    /// Ends the input.
    Ends,
}

/// The lines of stdin.
#[derive(Debug)]
pub(crate) struct Prompt {
    wanted: SyncSender<()>,
    lines: mpsc::Receiver<Vec<u8>>,
    asked: bool,
    terminal: bool,
}

impl Prompt {
    pub(crate) fn start(text: &'static str, interrupt: Interrupt, words: LineCompleter) -> Self {
        let terminal = std::io::stdin().is_terminal();
        let (wanted, asked) = sync_channel(1);
        let (told, lines) = mpsc::channel(1);
        thread::spawn(move || {
            if terminal {
                edit(text, interrupt, words, &asked, &told);
            } else {
                read(&asked, &told);
            }
        });
        Self {
            wanted,
            lines,
            asked: false,
            terminal,
        }
    }

    pub(crate) const fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// The next line, without its newline. `None` at the end of the input. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        if !self.asked {
            self.wanted.send(()).ok()?;
            self.asked = true;
        }
        let line = self.lines.recv().await;
        self.asked = false;
        line
    }
}

fn read(asked: &Receiver<()>, told: &mpsc::Sender<Vec<u8>>) {
    let mut input = std::io::stdin().lock();
    while asked.recv().is_ok() {
        let mut line = Vec::new();
        match input.read_until(b'\n', &mut line) {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        line.truncate(line.strip_suffix(b"\n").map_or(line.len(), <[u8]>::len));
        if told.blocking_send(line).is_err() {
            return;
        }
    }
}

fn edit(
    text: &str,
    interrupt: Interrupt,
    words: LineCompleter,
    asked: &Receiver<()>,
    told: &mpsc::Sender<Vec<u8>>,
) {
    // The first Tab completes the common prefix of all candidates, the next one lists them.
    let listing = Config::builder().completion_type(CompletionType::List);
    let Ok(mut editor) = Editor::<LineCompleter, DefaultHistory>::with_config(listing.build())
    else {
        return read(asked, told);
    };
    editor.set_helper(Some(words));
    let history = state_dir().map(|dir| dir.join("history"));
    if let Some(path) = &history {
        // Ignore errors: the history file does not exist on the first run.
        let _ = editor.load_history(path);
    }
    while asked.recv().is_ok() {
        let line = match editor.readline(text) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) if interrupt == Interrupt::Clears => String::new(),
            Err(_) => return,
        };
        if !line.trim().is_empty() {
            let _ = editor.add_history_entry(&line);
            if let Some(path) = &history {
                // Ignore errors: the history is not essential.
                let _ = editor.save_history(path);
            }
        }
        if told.blocking_send(line.into_bytes()).is_err() {
            return;
        }
    }
}
