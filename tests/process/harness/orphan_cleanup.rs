//! Removes a cluster when the test process ends without doing so, for example because it was killed.

use std::{
    io::{self, PipeWriter},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Stdio},
};

use crate::{binaries::quorate, command::isolated_command};

/// A shell that reads from a pipe, which the kernel closes when the test process ends. The shell then stops
/// the nodes and deletes their directory. Dropping the watchdog cancels it.
#[derive(Debug)]
pub(crate) struct Watchdog {
    shell: Child,
    pipe: PipeWriter,
}

impl Watchdog {
    pub(crate) fn start(dir: &Path) -> Self {
        let (reader, pipe) = io::pipe().unwrap();
        let shell = isolated_command("sh", dir)
            .args(["-c", r#"read -r line; "$0" dev stop; rm -rf "$1""#])
            .args([quorate(), dir])
            .stdin(reader)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Use a separate process group, because Ctrl-C and `timeout` signal the test's whole group.
            .process_group(0)
            .spawn()
            .unwrap();
        Self { shell, pipe }
    }

    /// Returns a stdin for a command that starts nodes. It delays the cleanup until that command exits.
    pub(crate) fn keep_alive_stdin(&self) -> Stdio {
        self.pipe.try_clone().unwrap().into()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Ignore errors: the shell may have exited already.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
