//! Waits for a state by polling, with one deadline for all tests.

use std::{
    fmt::Debug,
    fs,
    time::{Duration, Instant},
};

/// The timeout of every wait. It only ends a hung test, and is not a performance requirement.
pub const WAIT_MAX: Duration = Duration::from_mins(3);
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The result of one poll. `true`, `Some` and `Ok` end the wait.
pub trait PollResult {
    /// The value that the wait returns on success.
    type Output;

    /// Returns the output, or a description of the state that was found instead.
    fn into_result(self) -> Result<Self::Output, String>;
}

impl PollResult for bool {
    type Output = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).ok_or_else(|| "false".to_owned())
    }
}

impl<T> PollResult for Option<T> {
    type Output = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> PollResult for Result<T, E> {
    type Output = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Calls `poll` until it succeeds, and returns its output.
///
/// # Panics
///
/// After [`WAIT_MAX`], with `description` and the result of the last poll.
#[track_caller]
pub fn wait_until<A: PollResult>(description: &str, mut poll: impl FnMut() -> A) -> A::Output {
    let began = Instant::now();
    loop {
        match poll().into_result() {
            Ok(output) => return output,
            Err(found) => std::thread::sleep(next_pause(began, description, &found)),
        }
    }
}

/// Awaits `poll` until it succeeds, and returns its output: the async form of [`wait_until`].
pub async fn wait_until_async<A: PollResult>(
    description: &str,
    mut poll: impl AsyncFnMut() -> A,
) -> A::Output {
    let began = Instant::now();
    loop {
        match poll().await.into_result() {
            Ok(output) => return output,
            Err(found) => tokio::time::sleep(next_pause(began, description, &found)).await,
        }
    }
}

/// Waits until the sockets and file locks that this process has closed are really released.
///
/// While another test starts a program, the child holds copies of them from its `fork` until its `exec`.
pub fn wait_for_forks() {
    const PF_FORKNOEXEC: u32 = 0x40;
    let own = std::process::id().to_string();
    for process in fs::read_dir("/proc").unwrap().flatten() {
        wait_until("a child has started its program", || {
            let stat = fs::read_to_string(process.path().join("stat")).unwrap_or_default();
            let fields: Vec<_> = stat.rsplit(") ").next().unwrap().split(' ').collect();
            match fields[..] {
                [state, parent, _, _, _, _, flags, ..] if parent == own && state != "Z" => {
                    flags.parse::<u32>().unwrap() & PF_FORKNOEXEC == 0
                }
                _ => true,
            }
        });
    }
}

/// Returns the pause before the next poll: a tenth of the time waited so far, so that short waits end
/// promptly and long ones cost little.
#[track_caller]
fn next_pause(began: Instant, description: &str, found: &str) -> Duration {
    let waited = began.elapsed();
    assert!(
        waited < WAIT_MAX,
        "waited {waited:.0?} until {description}; the last poll found {found}"
    );
    (waited / 10).clamp(PAUSE_MIN, PAUSE_MAX)
}
