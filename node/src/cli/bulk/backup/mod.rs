//! `quorate backup`: copies buckets into files, while the cluster serves.
//!
//! The client reads every key as any other client does, so a backup has each acknowledged write
//! that came before it began. There is no common moment for different keys.

mod folder;
mod manifest;
mod read;
mod restore;
mod sum;
mod write;

use std::{
    cell::RefCell,
    fmt::Display,
    path::PathBuf,
    process::exit,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use quorate_client::{Client, tools};
use quorate_ring::Token;
use quorate_server::text::{rfc3339, size};
use quorate_wire::ErrorCode;
use tokio::{sync::mpsc, task::spawn_blocking};

use self::{
    folder::Folder,
    manifest::{MANIFESTS, Manifest, Next, Part, Since},
    read::{Chain, Damage, Found},
    sum::Sum,
    write::Writer,
};
use super::{
    progress::Progress,
    record::{Pages, Read, still_exists},
    tally::Tally,
};
use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::{
        output::{Out, note},
        quoting::program,
    },
};

pub(crate) use self::restore::Restore;

/// Pages that may wait to be written.
const PAGES: usize = 1;

/// Copy buckets into a new directory, with all siblings and settings.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Backup {
    /// The directory, or an address in an object store, such as `s3://bucket/monday`. If it has an
    /// interrupted backup, that is continued.
    #[arg(required = true)]
    target: Option<PathBuf>,
    /// Only this bucket; may be given several times.
    #[arg(long)]
    bucket: Vec<String>,
    /// Only what has changed since this earlier backup, which must be kept.
    #[arg(long, value_name = "TARGET")]
    since: Option<PathBuf>,
    #[command(subcommand)]
    look: Option<Look>,
}

/// Commands that look at a backup.
#[derive(Debug, clap::Subcommand)]
enum Look {
    /// Read a whole backup, and report what is damaged.
    #[command(after_help = examples(&["backup verify monday"]))]
    Verify {
        /// The directory.
        target: PathBuf,
    },
    /// Show what a backup contains.
    #[command(after_help = examples(&["backup show monday"]))]
    Show {
        /// The directory.
        target: PathBuf,
    },
}

impl Backup {
    /// Whether the command needs no cluster.
    pub(crate) const fn is_local(&self) -> bool {
        self.look.is_some()
    }

    /// Runs the commands that need no cluster.
    pub(crate) fn look(&self, out: &mut Out) -> Result<u8, Failure> {
        match &self.look {
            Some(Look::Verify { target }) => verify(target.clone(), out),
            Some(Look::Show { target }) => show(target.clone(), out).map(|()| 0),
            None => Ok(0),
        }
    }

    /// Runs the backup. `patience` is how long a read is repeated while too few replicas answer.
    pub(crate) async fn run(
        &self,
        client: &Client,
        patience: Option<Duration>,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        let Some(target) = &self.target else {
            return self.look(out);
        };
        let began = Instant::now();
        let folder = Folder::open(target)?;
        let _lock = folder.lock(&MANIFESTS)?;
        let manifest = match Manifest::unfinished(&folder)? {
            _ if Manifest::exists(&folder)? => {
                let message = format!("{} has a finished backup; choose a new one", folder.name());
                return Err(Failure::usage(message));
            }
            Some(manifest) => self.go_on(client, &folder, manifest)?,
            None => self.begin(client, &folder).await?,
        };
        let earlier = manifest.since.as_ref();
        let earlier = earlier.map(|since| Chain::open(since.open(&folder)?.0));
        let earlier = earlier.transpose()?;
        if let Some(earlier) = &earlier {
            for (folder, manifest) in &earlier.layers {
                read::check(folder, manifest, "make a backup without --since")?;
            }
        }
        read::check(&folder, &manifest, "begin again in a new directory")?;
        manifest.store(&folder)?;
        warn_of_hints(client).await?;
        let again = format!("`{} backup {}` continues it", program(), target.display());
        let hint = again.clone();
        let interrupted = tokio::spawn(async move {
            if tokio::signal::ctrl_c().await.is_ok() {
                note(&format!("\ninterrupted; {hint}"));
                exit(130);
            }
        });
        let copied = copy(client, manifest, folder, earlier, patience).await;
        interrupted.abort();
        let manifest = copied.map_err(|mut failure| {
            failure.advice = Some(again);
            failure
        })?;
        if let Some(name) = self
            .bucket
            .iter()
            .find(|name| manifest.part(name).is_none())
        {
            let message =
                format!("the backup is finished without bucket {name}, which was dropped");
            return Err(Failure::new(ErrorCode::UnknownBucket, message));
        }
        report(&manifest, began, target.display(), out)
    }

    /// Begins a new backup.
    async fn begin(&self, client: &Client, folder: &Folder) -> Result<Manifest, Failure> {
        let existing = client.admin().buckets().await?;
        let mut chosen: Vec<String> = existing.into_iter().map(|bucket| bucket.name).collect();
        if let Some(name) = self.bucket.iter().find(|name| !chosen.contains(name)) {
            let message = format!("there is no bucket {name}");
            return Err(Failure::new(ErrorCode::UnknownBucket, message));
        }
        chosen.retain(|name| self.bucket.is_empty() || self.bucket.contains(name));
        chosen.sort_unstable();
        let seed = tools::ring(client).await?.ring.seed();
        let id = client.op_id().to_string();
        let mut manifest = Manifest::new(id, cluster(client), seed, now());
        manifest.chosen = chosen;
        if let Some(since) = &self.since {
            let earlier = Folder::open(since)?;
            if Manifest::open(&earlier)?.cluster != manifest.cluster {
                let message = format!("{} is a backup of another cluster", earlier.name());
                return Err(Failure::usage(message));
            }
            manifest.since = Some(Since::new(folder, &earlier)?);
        }
        Ok(manifest)
    }

    /// Checks that an interrupted backup is the one that is meant. Its options need not be repeated.
    fn go_on(
        &self,
        client: &Client,
        folder: &Folder,
        manifest: Manifest,
    ) -> Result<Manifest, Failure> {
        let mut buckets = self.bucket.clone();
        buckets.sort_unstable();
        buckets.dedup();
        let since = self.since.as_ref();
        let since = since.map(|since| Since::new(folder, &Folder::open(since)?));
        let other = if manifest.cluster != cluster(client) {
            "is of another cluster".to_owned()
        } else if !buckets.is_empty() && buckets != manifest.chosen {
            format!("has other buckets: {}", manifest.chosen.join(", "))
        } else if since
            .transpose()?
            .is_some_and(|since| manifest.since != Some(since))
        {
            "builds on another backup, or on none".to_owned()
        } else {
            note(&format!(
                "continuing the backup that began at {}",
                manifest.began
            ));
            return Ok(manifest);
        };
        Err(Failure::usage(format!(
            "the interrupted backup in {0} {other}. `{1} backup {0}` finishes it; for another one, \
             choose a new directory",
            folder.name(),
            program()
        )))
    }
}

fn cluster(client: &Client) -> String {
    format!("{:032x}", client.cluster())
}

/// Copies the chosen buckets, and finishes the backup.
async fn copy(
    client: &Client,
    mut manifest: Manifest,
    folder: Folder,
    earlier: Option<Chain>,
    patience: Option<Duration>,
) -> Result<Manifest, Failure> {
    let tally = Arc::new(Tally::default());
    let place = Arc::new(AtomicU64::new(0));
    let count = manifest.chosen.len() as u64;
    let progress = Progress::start(tally.clone(), "keys", {
        let place = place.clone();
        move || Some((place.load(Ordering::Relaxed), count << 32))
    });
    let (folder, earlier) = (Arc::new(folder), Arc::new(earlier));
    let mut copied = Ok(());
    for (at, name) in manifest.chosen.clone().into_iter().enumerate() {
        let part = manifest.part(&name);
        if part.is_some_and(|part| part.next.is_none()) {
            continue;
        }
        let job = Job {
            folder: folder.clone(),
            earlier: earlier.clone(),
            name,
            place: (at as u64) << 32,
            patience,
        };
        match Box::pin(job.finish(client, manifest.clone(), &tally, &place)).await {
            Ok(now) => manifest = now,
            Err(failure) => {
                copied = Err(failure);
                break;
            }
        }
    }
    progress.end().await;
    copied?;
    manifest.ended = Some(now());
    manifest.finish(&folder)?;
    Ok(manifest)
}

/// Copies one bucket.
#[derive(Clone)]
struct Job {
    folder: Arc<Folder>,
    earlier: Arc<Option<Chain>>,
    name: String,
    /// Where the bucket begins, for the progress.
    place: u64,
    patience: Option<Duration>,
}

impl Job {
    /// Copies the bucket. If it is dropped meanwhile, its part is removed; a new bucket with its name is
    /// copied from the beginning.
    async fn finish(
        self,
        client: &Client,
        mut manifest: Manifest,
        tally: &Tally,
        place: &AtomicU64,
    ) -> Result<Manifest, Failure> {
        loop {
            let failure = match self.clone().run(client, manifest, tally, place).await {
                Err(failure) if failure.code == ErrorCode::UnknownBucket => failure,
                ended => return ended,
            };
            manifest = Manifest::unfinished(&self.folder)?.ok_or(failure)?;
            let name = &self.name;
            manifest.remove(&self.folder, name)?;
            if !client
                .admin()
                .buckets()
                .await?
                .iter()
                .any(|bucket| bucket.name == *name)
            {
                note(&format!(
                    "bucket {name} was dropped meanwhile, and is left out"
                ));
                manifest.chosen.retain(|chosen| chosen != name);
                return Ok(manifest);
            }
            note(&format!(
                "bucket {name} was created again, and is copied anew"
            ));
        }
    }

    async fn run(
        self,
        client: &Client,
        mut manifest: Manifest,
        tally: &Tally,
        place: &AtomicU64,
    ) -> Result<Manifest, Failure> {
        let (name, begins, patience) = (self.name.clone(), self.place, self.patience);
        let bucket = match manifest.part(&name) {
            Some(part) => part.settings.clone(),
            None => {
                let settings = client.admin().bucket(&name).await?;
                manifest.buckets.push(Part {
                    settings: settings.clone(),
                    ..Part::default()
                });
                settings
            }
        };
        let next = manifest.part(&name).and_then(|part| part.next.as_ref());
        let cursor = next.map_or_else(Bytes::new, Next::cursor);
        let (seed, earlier) = (manifest.seed, self.earlier.clone());
        let (sender, pages) = mpsc::channel(PAGES);
        // Compression and disk must not keep the reads waiting.
        let writing = spawn_blocking(move || self.write(manifest, pages));
        let mut source = Pages::new(client, &name, None, patience, cursor, tally).paced();
        if let Some(chain) = &*earlier {
            source = source.since(Box::new(chain.outlines(&name)));
        }
        let reading = async move {
            while let Some(page) = source.next().await? {
                if page.cursor.is_none() {
                    still_exists(client, &bucket).await?;
                }
                if let Some((key, _)) = page.outlines.last() {
                    let token = Token::of(seed, &bucket.name, key).get();
                    place.store(begins + (token >> 32), Ordering::Relaxed);
                }
                if sender.send(page).await.is_err() {
                    // The writer has failed, and says why.
                    break;
                }
            }
            Ok::<(), Failure>(())
        };
        // The writer must have ended before anybody else touches the files.
        let (read, written) = (reading.await, writing.await);
        read?;
        written.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?
    }

    fn write(
        self,
        mut manifest: Manifest,
        mut pages: mpsc::Receiver<Read>,
    ) -> Result<Manifest, Failure> {
        let name = &self.name;
        let earlier = self.earlier.iter().flat_map(|chain| chain.known(name));
        let mut writer = Writer::new(&self.folder, &mut manifest, earlier);
        while let Some(page) = pages.blocking_recv() {
            writer.take(page)?;
        }
        drop(writer);
        Ok(manifest)
    }
}

fn now() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    rfc3339(since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0)))
}

/// A write that is only a hint is not listed until its replica is back.
async fn warn_of_hints(client: &Client) -> Result<(), Failure> {
    let status = client.admin().status().await?;
    let hints: u64 = status.nodes.iter().map(|node| node.hints_held).sum();
    if hints != 0 {
        note(&format!(
            "{hints} hints wait for nodes that are down; a key may be missing if all its replicas \
             are. `{} cluster wait-converged` waits for them",
            program()
        ));
    }
    Ok(())
}

fn report(
    manifest: &Manifest,
    began: Instant,
    target: impl Display,
    out: &mut Out,
) -> Result<u8, Failure> {
    let mut sum = Sum::default();
    for part in &manifest.buckets {
        sum.keys += part.keys;
        sum.siblings += part.siblings;
        sum.bytes += part.bytes;
        sum.unreadable(part);
    }
    let exit = sum.exit();
    out.answer(sum.json(began), || {
        let state = if exit == 0 { "ok" } else { "incomplete" };
        let mut lines = vec![format!(
            "{state}  {} keys of {} buckets, {}, in {:.1} s",
            sum.keys,
            manifest.buckets.len(),
            size(sum.bytes),
            began.elapsed().as_secs_f64()
        )];
        lines.extend(sum.lines());
        lines.push(format!(
            "`{} backup verify {target}` reads it all",
            program()
        ));
        lines
    })?;
    Ok(exit)
}

fn verify(target: PathBuf, out: &mut Out) -> Result<u8, Failure> {
    let began = Instant::now();
    let chain = Chain::open(Folder::open(&target)?)?;
    let mut sum = Sum::default();
    for part in &chain.newest().buckets {
        let (bucket, damage) = (&part.settings.name, RefCell::new(Damage::default()));
        for ((_, key), found) in chain.records(bucket, &damage) {
            match found {
                Found::Intact(record) if record.siblings.is_empty() => {}
                Found::Intact(record) => sum.count(&record),
                Found::Damaged => sum.damaged.push((bucket.clone(), key)),
            }
        }
        sum.take(damage.into_inner());
        sum.unreadable(part);
    }
    let exit = sum.exit();
    out.answer(sum.json(began), || {
        let state = if exit == 0 { "ok" } else { "damaged" };
        let mut lines = vec![format!(
            "{state}  {} keys with {} values can be read, {}",
            sum.keys,
            sum.siblings,
            size(sum.bytes)
        )];
        lines.extend(sum.lines());
        lines
    })?;
    Ok(exit)
}

fn show(target: PathBuf, out: &mut Out) -> Result<(), Failure> {
    let folder = Folder::open(&target)?;
    let manifest = Manifest::open(&folder)?;
    let json = serde_json::to_value(&manifest).unwrap_or_default();
    out.answer(json, || {
        let since = manifest.since.as_ref();
        let since = since.map(|since| format!(", builds on {}", since.target));
        let mut lines = vec![format!(
            "{} to {}, cluster {}{}",
            manifest.began,
            manifest.ended.as_deref().unwrap_or_default(),
            manifest.cluster,
            since.unwrap_or_default()
        )];
        let names = manifest.buckets.iter().map(|part| part.settings.name.len());
        let width = names.max().unwrap_or_default().max(6);
        lines.push(format!(
            "{:<width$}  {:<8}  {:>12}  {:>12}  {:>9}  {:>12}",
            "BUCKET", "MODE", "KEYS", "VALUES", "SIZE", "CHANGED"
        ));
        lines.extend(manifest.buckets.iter().map(|part| {
            let changed: u64 = part.files.iter().map(|pair| pair.records).sum();
            format!(
                "{:<width$}  {:<8}  {:>12}  {:>12}  {:>9}  {changed:>12}",
                part.settings.name,
                part.settings.mode,
                part.keys,
                part.siblings,
                size(part.bytes)
            )
        }));
        lines
    })
}
