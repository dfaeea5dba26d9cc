//! Meters a script's CPU and memory use, and enforces the limits.
//!
//! CPU use is counted in *steps*. Each Luau interrupt is a step: a call, return, loop iteration, pattern
//! match attempt or inserted check. Work that is proportional to a data size is converted to steps.

use mlua::{Error, Lua, Result};

/// The maximum memory of the Lua VM that runs a script, in bytes.
pub const MEMORY_BYTES_MAX: usize = 32 << 20;
/// The maximum number of steps of a script.
const CPU_STEPS_MAX: usize = 5_000_000;
/// Allocating, copying or searching this many bytes counts as a step.
pub(super) const BYTES_PER_CPU_STEP: usize = 128;
/// Each interrupt costs one extra step per this many bytes of the script's bytecode. This covers long
/// stretches of code without calls, loops or operators, which trigger no interrupt.
const BYTECODE_BYTES_PER_EXTRA_STEP: usize = 4_096;
/// The size of the heap below which garbage is not collected.
const GC_HEAP_BYTES_MIN: usize = 2 << 20;
/// The maximum bytes of a script's reply, of a JSON text, and of all its commands with their replies.
const HOST_ALLOCATION_BYTES_MAX: usize = 16 << 20;
/// The fixed overhead charged for each element of a reply or a command, in bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 40;

/// The resource use of one run of a script.
#[derive(Default)]
pub(super) struct ScriptResourceMeter {
    steps: usize,
    /// The extra steps charged for each Luau interrupt.
    extra_steps: usize,
    /// The size of the heap at the last step.
    heap_bytes: usize,
    /// The size of the heap after the last garbage collection.
    live_bytes: usize,
    is_late: Option<Box<dyn Fn() -> bool>>,
    /// The error that ends the script. Every further step fails, so catching it does not help.
    pub(super) abort_error: Option<String>,
}

impl ScriptResourceMeter {
    /// Returns a meter for a script with this much bytecode.
    pub(super) fn new(code_bytes: usize, is_late: Box<dyn Fn() -> bool>) -> Self {
        Self {
            extra_steps: code_bytes / BYTECODE_BYTES_PER_EXTRA_STEP,
            is_late: Some(is_late),
            ..Self::default()
        }
    }

    /// Aborts the script with this error. An earlier abort error takes precedence.
    pub(super) fn abort(&mut self, error: String) -> Error {
        Error::runtime(self.abort_error.get_or_insert(error))
    }

    /// Ends the script because it has exceeded a limit.
    pub(super) fn abort_for_exceeded_limit(&mut self, limit: &str) -> Error {
        self.abort(format!("ERR the script exceeded its limit of {limit}; nothing was applied."))
    }

    pub(super) fn abort_for_memory_limit(&mut self) -> Error {
        self.abort_for_exceeded_limit(&format!("{} MiB of memory", MEMORY_BYTES_MAX >> 20))
    }

    /// Charges CPU steps. Fails if the script was aborted, or has exceeded its step or time limit.
    pub(super) fn charge_steps(&mut self, steps: usize) -> Result<()> {
        self.steps = self.steps.saturating_add(steps);
        if let Some(error) = &self.abort_error {
            Err(Error::runtime(error))
        } else if self.steps > CPU_STEPS_MAX {
            Err(self.abort_for_exceeded_limit(&format!("{CPU_STEPS_MAX} steps")))
        } else if self.is_late.as_ref().is_some_and(|is_late| is_late()) {
            Err(self.abort_for_exceeded_limit("time"))
        } else {
            Ok(())
        }
    }

    /// Charges at least `extra_steps` additional steps for every later interrupt.
    pub(super) fn increase_interrupt_step_cost(&mut self, extra_steps: usize) {
        self.extra_steps = self.extra_steps.max(extra_steps.min(CPU_STEPS_MAX));
    }

    /// Notes the size of the heap before the script starts.
    pub(super) fn record_initial_heap(&mut self, lua: &Lua) {
        self.heap_bytes = lua.used_memory();
    }

    /// Handles a Luau interrupt: charges one step, plus the memory allocated since the previous interrupt.
    ///
    /// Garbage collection runs only here, because automatic runs would hide allocations from the meter.
    pub(super) fn on_vm_interrupt(&mut self, lua: &Lua) -> Result<()> {
        let before = std::mem::replace(&mut self.heap_bytes, lua.used_memory());
        self.charge_steps(
            1 + self.extra_steps + self.heap_bytes.saturating_sub(before) / BYTES_PER_CPU_STEP,
        )?;
        if self.heap_bytes > GC_HEAP_BYTES_MIN.max(self.live_bytes + self.live_bytes / 2) {
            lua.gc_collect().map_err(|_| self.abort_for_memory_limit())?;
            lua.gc_stop();
            self.heap_bytes = lua.used_memory();
            self.live_bytes = self.heap_bytes;
            self.charge_steps(self.live_bytes / BYTES_PER_CPU_STEP)?;
        }
        Ok(())
    }
}

/// Limits the bytes that a script causes to be allocated outside the Lua VM. A table can reference one string
/// any number of times, so the VM's own memory limit does not bound the copies.
pub(super) struct HostAllocationBudget {
    label: &'static str,
    used: usize,
}

impl HostAllocationBudget {
    pub(super) const fn new(label: &'static str) -> Self {
        Self { label, used: 0 }
    }

    /// Counts an element of this many bytes. Call it before the bytes are copied.
    pub(super) fn charge_bytes(
        &mut self,
        bytes: usize,
        meter: &mut ScriptResourceMeter,
    ) -> Result<()> {
        self.used += ELEMENT_OVERHEAD_BYTES + bytes;
        if self.used > HOST_ALLOCATION_BYTES_MAX {
            let limit = format!("{} MiB of {}", HOST_ALLOCATION_BYTES_MAX >> 20, self.label);
            return Err(meter.abort_for_exceeded_limit(&limit));
        }
        meter.charge_steps(1 + bytes / BYTES_PER_CPU_STEP)
    }
}
