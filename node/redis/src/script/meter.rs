//! The limits of a script, and the count of what it has used.
//!
//! Luau reports each call, return and turn of a loop, and each attempt of a pattern to match. That is a step,
//! and so is a checkpoint. Work that grows with the size of its data is converted to steps.

use mlua::{Error, Lua, Result};

/// The maximum memory of the Lua machine that runs a script, in bytes.
pub const MEMORY: usize = 32 << 20;
/// The maximum number of steps of a script.
const STEPS_MAX: usize = 5_000_000;
/// Allocating, copying or searching this many bytes counts as a step.
pub(super) const STEP_BYTES: usize = 128;
/// No step is reported within a stretch of code without calls, loops and operators. So each step counts once
/// more for every so many bytes of bytecode.
const STRETCH_BYTES: usize = 4_096;
/// The size of the heap below which garbage is not collected.
const HEAP_SMALL: usize = 2 << 20;
/// The maximum bytes of a script's reply, of a JSON text, and of all its commands with their replies.
const ALLOWANCE_BYTES: usize = 16 << 20;
/// What an element of a reply or a command counts besides its bytes.
const ELEMENT_BYTES: usize = 40;

/// What one run of a script has used.
#[derive(Default)]
pub(super) struct Meter {
    steps: usize,
    /// How many steps are added to each one that Luau reports.
    surcharge: usize,
    /// The size of the heap at the last step.
    heap: usize,
    /// The size of the heap after the last collection of garbage.
    live: usize,
    is_late: Option<Box<dyn Fn() -> bool>>,
    /// The error that ends the script. Every further step fails, so catching it does not help.
    pub(super) stopped: Option<String>,
}

impl Meter {
    /// Returns a meter for a script with this much bytecode.
    pub(super) fn new(code_bytes: usize, is_late: Box<dyn Fn() -> bool>) -> Self {
        Self {
            surcharge: code_bytes / STRETCH_BYTES,
            is_late: Some(is_late),
            ..Self::default()
        }
    }

    /// Ends the script with this error, unless it has one already.
    pub(super) fn stop(&mut self, error: String) -> Error {
        Error::runtime(self.stopped.get_or_insert(error))
    }

    /// Ends the script because it has exceeded a limit.
    pub(super) fn exceed(&mut self, limit: &str) -> Error {
        self.stop(format!(
            "ERR the script exceeded its limit of {limit}; nothing was applied."
        ))
    }

    pub(super) fn out_of_memory(&mut self) -> Error {
        self.exceed(&format!("{} MiB of memory", MEMORY >> 20))
    }

    /// Counts steps. Fails if the script must end.
    pub(super) fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps = self.steps.saturating_add(steps);
        if let Some(error) = &self.stopped {
            Err(Error::runtime(error))
        } else if self.steps > STEPS_MAX {
            Err(self.exceed(&format!("{STEPS_MAX} steps")))
        } else if self.is_late.as_ref().is_some_and(|is_late| is_late()) {
            Err(self.exceed("time"))
        } else {
            Ok(())
        }
    }

    /// Makes each further step count at least this many more.
    pub(super) fn weigh(&mut self, surcharge: usize) {
        self.surcharge = self.surcharge.max(surcharge.min(STEPS_MAX));
    }

    /// Notes the size of the heap before the script starts.
    pub(super) fn start(&mut self, lua: &Lua) {
        self.heap = lua.used_memory();
    }

    /// Counts a step that Luau reports, and the memory that was allocated since the last one.
    ///
    /// Garbage is collected only here. Luau's own collector would hide allocations between two steps.
    pub(super) fn step(&mut self, lua: &Lua) -> Result<()> {
        let before = std::mem::replace(&mut self.heap, lua.used_memory());
        self.spend(1 + self.surcharge + self.heap.saturating_sub(before) / STEP_BYTES)?;
        if self.heap > HEAP_SMALL.max(self.live + self.live / 2) {
            lua.gc_collect().map_err(|_| self.out_of_memory())?;
            lua.gc_stop();
            self.heap = lua.used_memory();
            self.live = self.heap;
            self.spend(self.live / STEP_BYTES)?;
        }
        Ok(())
    }
}

/// Counts bytes that are held outside the Lua machine. A table can name one string any number of times, so
/// the machine's own limit does not bound them.
pub(super) struct Allowance {
    what: &'static str,
    used: usize,
}

impl Allowance {
    pub(super) const fn new(what: &'static str) -> Self {
        Self { what, used: 0 }
    }

    /// Counts an element of this many bytes. Call it before the bytes are copied.
    pub(super) fn take(&mut self, bytes: usize, meter: &mut Meter) -> Result<()> {
        self.used += ELEMENT_BYTES + bytes;
        if self.used > ALLOWANCE_BYTES {
            let limit = format!("{} MiB of {}", ALLOWANCE_BYTES >> 20, self.what);
            return Err(meter.exceed(&limit));
        }
        meter.spend(1 + bytes / STEP_BYTES)
    }
}
