//! `quorate-bench quorums`: measures the latency and staleness of every combination of R and W.
//!
//! Staleness is t-visibility (Bailis et al., "Probabilistically Bounded Staleness", 2012). A *probe* writes a
//! new key, waits for a random time after the acknowledgement, and reads the key. The read is stale if it
//! finds nothing. Three rules keep the measurement from influencing its result:
//!
//! - Each key is read once and without a session, so no earlier read can have repaired it.
//! - Probes start at a fixed rate, and the combinations take turns. A fault therefore affects all of them,
//!   and a combination that stalls takes no samples from the others.
//! - Each R and each W has its own client. The library routes by observed latency, so in a shared client,
//!   slow quorums would determine the coordinators of fast ones.

mod plot;
mod results;

use std::{
    path::Path,
    pin::pin,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use quorate_client::{
    Client,
    admin::{BucketInfo, BucketSettings},
    raw,
};
use quorate_wire::{ErrorBody, ErrorCode};
use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_pcg::Pcg64Mcg;
use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};

use self::results::{ProbeOutcome, ProbeRead, QuorumResults};
use crate::{
    driver::quorate::{connect, warn_of_unoptimised_nodes},
    errors::internal_error,
    fault::FaultInjector,
    options::QuorumsOptions,
    progress::progress_bar,
    request_pacer::Pacer,
    runner::{check_faults, cluster_dir, profile_path},
    terminal::{print_note, shutdown_signal},
};

const VALUE: &[u8] = &[b'q'; 100];
/// The share of probes that read immediately. The others wait for 1 ms to [`WAIT_MS_MAX`], log-uniformly.
const IMMEDIATE_READ_SHARE: f64 = 0.25;
const WAIT_MS_MAX: f64 = 1000.0;
/// A read that starts later than planned by more than this indicates that this process lacks CPU time.
const LATENESS_MAX: Duration = Duration::from_millis(5);
/// The maximum number of probes in progress. At the default rate, this suffices even if every request times
/// out.
const PROBES_MAX: usize = 10_000;
/// How long to retry dropping the scratch bucket.
const DROP_BUCKET_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry the drop after `unknown_bucket`. A node that was partitioned while the scratch bucket
/// was created returns that error until it detects the partition or catches up.
const UNKNOWN_BUCKET_RETRY_FOR: Duration = Duration::from_secs(15);
const SECOND: Duration = Duration::from_secs(1);

/// Runs the measurement in a scratch bucket. Returns false if the results report a failure.
pub(crate) async fn run(options: &QuorumsOptions) -> Result<bool, ErrorBody> {
    options.check()?;
    let profile = profile_path(options.profile.as_deref(), options.dir.as_deref())?;
    let dir = cluster_dir(options.dir.as_deref(), &profile);
    check_faults(options.fault.as_ref(), &profile, &dir).await?;
    let client = connect(&profile).await?;
    warn_of_unoptimised_nodes(&client).await;
    // From here on, a signal ends only the measurement, and never the creation or removal of the bucket.
    let interrupted = shutdown_signal().map_err(internal_error)?;
    let bucket = create_bucket(&client, options).await?;
    print_note(&format!("created the scratch bucket {}", bucket.name));
    let outcome = async {
        let clients = ProbeClients::connect(&client, &profile, &bucket).await?;
        let results = measure(&clients, options, &dir, interrupted).await;
        clients.close().await;
        let results = results?;
        results.publish().map_err(internal_error)?;
        Ok::<_, ErrorBody>(results.failure().is_none())
    };
    let outcome = Box::pin(outcome).await;
    let dropped = drop_bucket(&client, &bucket.name).await;
    client.close().await;
    if let (Err(error), Err(_)) = (&outcome, &dropped) {
        print_note(&format!("error: {}", error.message));
    }
    dropped.and(outcome)
}

async fn create_bucket(client: &Client, options: &QuorumsOptions) -> Result<BucketInfo, ErrorBody> {
    // The id is unique, so a bucket with this name can only be ours.
    let name = format!("bench-quorums-{}", client.op_id());
    let mut settings = BucketSettings::new().sloppy(options.sloppy);
    if let Some(n) = options.n {
        settings = settings.n(n);
    }
    let error = match client.admin().create_bucket(&name, settings).await {
        Ok(bucket) => return Ok(bucket),
        Err(error) => raw::error_body(error),
    };
    let mut message =
        format!("cannot create a scratch bucket, so nothing was measured: {}", error.message);
    if error.code == ErrorCode::Denied {
        message += ". Use a --profile whose certificate has the admin role";
    } else if error.code == ErrorCode::UnknownOutcome
        && let Err(left) = drop_bucket(client, &name).await
    {
        message = format!("{message}; {}", left.message);
    }
    Err(ErrorBody::new(error.code, message))
}

async fn drop_bucket(client: &Client, name: &str) -> Result<(), ErrorBody> {
    print_note("dropping the scratch bucket");
    let began = Instant::now();
    while let Err(error) = client.admin().drop_bucket(name).await
        && (error.code() != ErrorCode::UnknownBucket || began.elapsed() < UNKNOWN_BUCKET_RETRY_FOR)
    {
        if began.elapsed() >= DROP_BUCKET_TIMEOUT {
            let message = format!(
                "the scratch bucket may still exist: {error}. Remove it with `quorate bucket drop {name}`"
            );
            return Err(ErrorBody::new(error.code(), message));
        }
        sleep(SECOND).await;
    }
    Ok(())
}

/// Runs the probes while faults are injected. Afterwards, also on an error, reverts those faults, because
/// dropping the bucket needs a majority of the nodes.
async fn measure<'a>(
    clients: &ProbeClients,
    options: &'a QuorumsOptions,
    dir: &Path,
    interrupted: impl Future<Output = ()>,
) -> Result<QuorumResults<'a>, ErrorBody> {
    let mut results = QuorumResults::new(options, clients.n, clients.readers[0].site());
    let pace = Arc::new(Pacer::new(Some(options.rate), options.duration));
    // The thread exits when `pace.stop()` is called.
    thread::spawn({
        let pace = pace.clone();
        move || pace.release_due_ops()
    });
    let faults = FaultInjector::start(options.fault.as_ref(), dir, Instant::now());
    let outcome = tokio::select! {
        biased; // A signal must not wait for probes.
        () = interrupted => Err(internal_error("interrupted; no results were written")),
        outcome = run_probes(clients, &pace, options.duration, &mut results) => outcome,
    };
    pace.stop();
    outcome?;
    results.events = faults.wait().await;
    Ok(results)
}

/// Starts probes for `duration`, and waits for the last of them.
async fn run_probes(
    clients: &ProbeClients,
    pace: &Pacer,
    duration: Duration,
    results: &mut QuorumResults<'_>,
) -> Result<(), ErrorBody> {
    let bar = progress_bar(duration.as_secs(), "{bar:40} {pos}/{len} s\n{msg}");
    let began = Instant::now();
    let mut end = pin!(sleep(duration));
    let mut seconds = interval(SECOND);
    // Seed with the process id, so that repeated runs sample different read delays.
    let mut rng = Pcg64Mcg::seed_from_u64(std::process::id().into());
    let mut turns: Vec<_> = results.combinations.keys().copied().collect();
    let mut probes = JoinSet::new();
    let mut started = 0;
    loop {
        tokio::select! {
            biased; // New probes come last, because one is always due if the rate is too high.
            () = &mut end => break,
            _ = seconds.tick() => {
                bar.set_position(began.elapsed().as_secs());
                bar.set_message(results.progress());
                if bar.is_hidden() {
                    print_note(&format!("{:>5} s   {}", bar.position(), bar.message()));
                }
            }
            Some(outcome) = probes.join_next() => results.record(outcome.map_err(internal_error)?),
            Some(_) = pace.next(), if probes.len() < PROBES_MAX => {
                let turn = started % turns.len();
                if turn == 0 {
                    // Shuffle, or each (R, W) combination would always queue behind the same predecessor.
                    turns.shuffle(&mut rng);
                }
                probes.spawn(clients.probe(started.to_string(), turns[turn], random_read_delay(&mut rng)));
                started += 1;
            }
        }
    }
    while let Some(outcome) = probes.join_next().await {
        results.record(outcome.map_err(internal_error)?);
    }
    Ok(())
}

fn random_read_delay(rng: &mut Pcg64Mcg) -> Duration {
    if rng.random_bool(IMMEDIATE_READ_SHARE) {
        return Duration::ZERO;
    }
    Duration::from_secs_f64(WAIT_MS_MAX.powf(rng.random()) / 1e3)
}

/// One client for each R and one for each W, in the order 1 to `n`.
struct ProbeClients {
    bucket: String,
    /// The number of replicas in the clients' site; at least 1.
    n: u8,
    readers: Vec<Client>,
    writers: Vec<Client>,
}

impl ProbeClients {
    async fn connect(
        admin: &Client,
        profile: &Path,
        bucket: &BucketInfo,
    ) -> Result<Self, ErrorBody> {
        // Quorums count within a site, and are capped at its number of nodes.
        let site = admin.site();
        let ring = raw::ring(admin).await.map_err(raw::error_body)?.ring;
        let nodes = u8::try_from(ring.members_in_site(site).count()).unwrap_or(u8::MAX);
        let placed = bucket.placed.as_ref();
        let n = nodes.min(placed.map_or(bucket.n, |placed| placed.rule.counts.in_site(site)));
        if n == 0 {
            let message = format!(
                "new buckets have no replicas in the site {site}: use the --profile of another site"
            );
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
        }
        let (mut readers, mut writers) = (Vec::new(), Vec::new());
        for _ in 0..n {
            readers.push(connect(profile).await?);
            writers.push(connect(profile).await?);
        }
        Ok(Self { bucket: bucket.name.clone(), n, readers, writers })
    }

    /// Writes `key`, and reads it once, `wait` after the acknowledgement.
    fn probe(
        &self,
        key: String,
        (r, w): (u8, u8),
        wait: Duration,
    ) -> impl Future<Output = ProbeOutcome> + use<> {
        let put = self.writers[usize::from(w - 1)].bucket(&*self.bucket).put(&key, VALUE);
        let get = self.readers[usize::from(r - 1)].bucket(&*self.bucket).get(&key);
        async move {
            let began = Instant::now();
            let written = put.w(w).await.map_err(raw::error_body);
            let acknowledged = Instant::now();
            let write = written.map(|_| acknowledged - began);
            let mut read = None;
            if write.is_ok() {
                // Even a timer of zero length may take a millisecond.
                if !wait.is_zero() {
                    sleep(wait).await;
                }
                let began = Instant::now();
                let got = get.r(r).await.map_err(raw::error_body);
                read = Some(got.map(|got| ProbeRead {
                    age: began - acknowledged,
                    is_late: began - acknowledged > wait + LATENESS_MAX,
                    latency: began.elapsed(),
                    is_stale: got.siblings.is_empty(),
                }));
            }
            ProbeOutcome { r, w, write, read }
        }
    }

    async fn close(self) {
        let all = self.readers.into_iter().chain(self.writers);
        all.map(Client::close).collect::<JoinSet<_>>().join_all().await;
    }
}
