//! `quorate dev`: runs a cluster of real processes on this machine.
//!
//! Creates certificates and configurations once, then starts one `quorate serve` per node, and
//! waits until each is ready. In an existing directory the cluster keeps its data, and running
//! nodes are not restarted. If the start fails, all new processes and files are removed.

mod layout;
mod network;
pub(crate) mod options;
mod seat;

use std::{
    io::{self, Write as _},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::{
    layout::{Layout, Lock},
    network::Network,
    options::{Dev, Verb},
    seat::Seat,
};
use crate::cli::{
    dispatch::Session,
    failure::Failure,
    help::manual,
    shell::{
        Shell,
        complete::Words,
        prompt::{Interrupt, Prompt},
    },
    terminal::{
        output::{Format, exit_if_pipe_closed, line, note},
        quoting::{program, quote},
    },
};

/// The prompt's own commands, with their possible arguments.
const OWN_WORDS: &[(&str, &[&str])] = &[
    (":kill", NAMES),
    (":start", NAMES),
    (":stop", NAMES),
    (":pause", NAMES),
    (":resume", NAMES),
    (":cut", NAMES),
    (":heal", &[]),
    (":quit", &[]),
];
const NAMES: &[&str] = &["n1", "n2", "n3", "n4", "n5"];

/// What has been done so far, to be undone after a failure.
#[derive(Default)]
struct Done {
    made: Option<Layout>,
    started: Vec<Seat>,
}

impl Done {
    /// Undoes it. Errors are ignored, because the original failure matters more.
    fn undo(self) {
        for seat in &self.started {
            let _ = seat.end("KILL");
        }
        if let Some(layout) = self.made {
            let _ = layout.remove();
        }
    }
}

/// A cluster that is ready.
struct Cluster {
    seats: Vec<Seat>,
    took: Duration,
    /// Whether some nodes were running before this program started.
    shared: bool,
}

impl Dev {
    pub(crate) async fn run(&self, session: Session, format: Format) -> Result<(), Failure> {
        match &self.verb {
            None => self.cluster(session, format).await,
            Some(Verb::Stop) => {
                let stopped = stop_all(&self.dir)?;
                let text = match stopped {
                    1 => "stopped 1 node".to_owned(),
                    _ => format!("stopped {stopped} nodes"),
                };
                answer(format, &json!({ "stopped": stopped }), &text)
            }
            Some(Verb::Add) => self.add(format).await,
            Some(Verb::Node { action, number }) => {
                let seat = Seat::numbered(&self.dir, *number)?;
                seat.act(action).await?;
                let json = json!({ "node": seat.name, "done": action });
                answer(format, &json, &format!("{action} {}", seat.name))
            }
            Some(Verb::Cut { numbers }) => {
                self.rewire(&Network::cut(&self.dir, numbers)?, format)
                    .await
            }
            Some(Verb::Heal) => self.rewire(&Network::whole(&self.dir)?, format).await,
        }
    }

    async fn rewire(&self, network: &Network, format: Format) -> Result<(), Failure> {
        network.apply().await?;
        let json = json!({ "sides": network.names() });
        answer(format, &json, &self.describe(network))
    }

    fn describe(&self, network: &Network) -> String {
        network.describe(&format!("{} dev heal{}", program(), self.at()))
    }

    async fn add(&self, format: Format) -> Result<(), Failure> {
        let _lock = Lock::take(&self.dir)?;
        let layout = Layout::of(&self.dir)?;
        let seat = layout.add()?;
        let started = async {
            seat.check_ports()?;
            // The new node needs a side, or it would connect the sides of a cut.
            Network::of(&self.dir)?.apply().await?;
            seat.spawn()?;
            seat.wait_ready().await
        };
        if let Err(failure) = started.await {
            // Ignore errors while clearing up: the original failure matters more.
            let _ = seat.end("KILL");
            let _ = layout.take_back(&seat);
            return Err(failure);
        }
        let name = &seat.name;
        let json = json!({
            "node": name, "address": seat.quic.to_string(), "http": seat.http.to_string(),
            "zone": seat.zone,
        });
        let text = format!(
            "{name} has joined at {} and holds nothing yet\n  next      {program} ring stage join \
             {name}\n            {program} ring plan",
            seat.quic,
            program = program()
        );
        answer(format, &json, &text)
    }

    async fn cluster(&self, session: Session, format: Format) -> Result<(), Failure> {
        let mut end = End::watch()?;
        let mut done = Done::default();
        // Biased: a signal comes before anything else.
        let up = tokio::select! {
            biased;
            () = end.wanted() => Err(Failure::usage("interrupted before the cluster was ready")),
            up = self.up(&mut done) => up,
        };
        let cluster = match up {
            Ok(cluster) => cluster,
            Err(failure) => {
                done.undo();
                return Err(failure);
            }
        };
        let text = self.banner(format, &cluster)?;
        let written = io::stdout().write_all(text.as_bytes());
        if let Err(error) = written.and_then(|()| io::stdout().flush()) {
            // Without a reader there is nobody to stop the cluster later, so stop it now.
            if !self.detach && !cluster.shared {
                stop_all(&self.dir)?;
            }
            exit_if_pipe_closed(&error);
            return Err(error.into());
        }
        if self.detach {
            return Ok(());
        }
        let prompted = self.prompt(session, format, &mut end).await;
        if cluster.shared {
            let (program, at) = (program(), self.at());
            note(&format!(
                "the nodes were running before, and keep running; {program} dev stop{at} stops \
                 them"
            ));
            return prompted;
        }
        stop_all(&self.dir).and(prompted)
    }

    async fn up(&self, done: &mut Done) -> Result<Cluster, Failure> {
        let began = Instant::now();
        let _lock = Lock::take(&self.dir)?;
        if !Layout::exists(&self.dir) {
            done.made = Some(Layout::make(&self.dir, &self.shape)?);
        } else if self.fresh {
            let shape = self.shape.or_as(&Seat::all(&self.dir)?);
            stop_all(&self.dir)?;
            Layout::of(&self.dir)?.remove()?;
            done.made = Some(Layout::make(&self.dir, &shape)?);
        } else {
            self.shape.check(&Seat::all(&self.dir)?)?;
        }
        let network = Network::of(&self.dir)?;
        if network.is_cut() {
            note(&self.describe(&network));
        }
        let seats = Seat::all(&self.dir)?;
        let idle = || seats.iter().filter(|seat| seat.pid().is_none());
        for seat in idle() {
            seat.check_ports()?;
        }
        let idle: Vec<&Seat> = idle().collect();
        let shared = idle.len() < seats.len();
        for seat in idle {
            seat.spawn()?;
            done.started.push(seat.clone());
        }
        for seat in &seats {
            seat.wait_ready().await?;
        }
        Ok(Cluster {
            seats,
            took: began.elapsed(),
            shared,
        })
    }

    /// The option for this cluster's directory, if it is not the default.
    fn at(&self) -> String {
        match self.dir.as_path() {
            dir if dir == Path::new("quorate-dev") => String::new(),
            dir => format!(" --dir {}", quote(dir.as_os_str().as_encoded_bytes())),
        }
    }

    /// The description of a cluster that is ready.
    fn banner(&self, format: Format, cluster: &Cluster) -> Result<String, Failure> {
        let (seats, dir) = (&cluster.seats, &self.dir);
        let token = Layout::token(dir)?;
        if format == Format::Json {
            let nodes = seats.iter().map(|seat| {
                json!({
                    "name": seat.name, "address": seat.quic.to_string(),
                    "http": seat.http.to_string(), "zone": seat.zone,
                    "redis": seat.redis.map(|redis| redis.to_string()),
                })
            });
            let json = json!({
                "ready": true, "nodes": nodes.collect::<Vec<_>>(), "token": token,
                "profile": dir.join("client.toml"), "seconds": cluster.took.as_secs_f64(),
            });
            return Ok(format!("{json}\n"));
        }
        let (program, at, shown) = (
            program(),
            self.at(),
            quote(dir.as_os_str().as_encoded_bytes()),
        );
        let profile = match at.as_str() {
            "" => String::new(),
            _ => format!(" --profile {shown}/client.toml"),
        };
        let rows = seats.iter().map(|seat| {
            let (quic, http) = (seat.quic.to_string(), format!("http://{}/", seat.http));
            format!("  {:<5} {quic:<17} {http:<25} {}", seat.name, seat.zone)
        });
        let (rows, http) = (rows.collect::<Vec<_>>().join("\n"), seats[0].http);
        let stop = if self.detach {
            format!("  stop it   {program} dev stop{at}\n")
        } else {
            String::new()
        };
        let redis = seats[0].redis.map_or_else(String::new, |redis| {
            let port = redis.port();
            format!("            REDISCLI_AUTH=$(cat {shown}/http.token) redis-cli -p {port} incr visits\n")
        });
        // The token is in the fragment of the URL, which browsers do not send, so it appears in no
        // log.
        Ok(format!(
            "quorate {}  dev cluster: {} node processes, data in {shown}

  node  quic              http                      zone
{rows}
  ready in {:.2} s   TLS on (throw-away CA)

  try       {program}{profile} put default hello world
            {program}{profile} get default hello
            {program}{profile} put default hello again --context last
            curl -H \"Authorization: Bearer $(cat {shown}/http.token)\" \
             http://{http}/kv/default/hello
{redis}  look      http://{http}/#token={token}
  break it  {program} dev node kill n2{at}     (start, stop, pause, resume)
            {program} dev cut n{last}{at}     (dev heal ends it)
{stop}",
            env!("CARGO_PKG_VERSION"),
            seats.len(),
            cluster.took.as_secs_f64(),
            last = seats.len(),
        ))
    }

    /// Runs commands until the input ends or a signal arrives.
    async fn prompt(
        &self,
        mut session: Session,
        format: Format,
        end: &mut End,
    ) -> Result<(), Failure> {
        note(
            "  :kill n2  :start n2  :pause n2  :resume n2  :cut n3  :heal  :quit   put, get, ... too",
        );
        session.target.profile = Some(self.dir.join("client.toml"));
        let mut shell = Shell::new(session, format);
        let words = Words::new(manual::grammar(), OWN_WORDS);
        let mut prompt = Prompt::start("dev> ", Interrupt::Ends, words);
        let terminal = prompt.is_terminal();
        let commands = async {
            while let Some(text) = prompt.next().await {
                let text = text.trim_ascii();
                match text.strip_prefix(b":") {
                    Some(b"quit") => return,
                    Some(verb) => match obey(&self.dir, &String::from_utf8_lossy(verb)).await {
                        Ok(answer) => note(&answer),
                        Err(failure) => note(&format!("error: {failure}")),
                    },
                    None if matches!(text, b"exit" | b"quit") => return,
                    None => shell.obey(text).await,
                }
            }
            if !terminal {
                // The input has ended, but a signal can still stop the cluster.
                std::future::pending::<()>().await;
            }
        };
        // Biased: a signal comes before anything else.
        tokio::select! {
            biased;
            () = end.wanted() => {
                if terminal {
                    // The line editor cannot restore the terminal while it waits for a key.
                    let _ = Command::new("stty").arg("sane").status();
                }
            }
            () = commands => {}
        }
        Ok(())
    }
}

/// The signals that end the program.
struct End([Signal; 3]);

impl End {
    fn watch() -> Result<Self, Failure> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    async fn wanted(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}

fn stop_all(dir: &Path) -> Result<usize, Failure> {
    let seats = Seat::all(dir)?;
    let running: Vec<&Seat> = seats.iter().filter(|seat| seat.ask_to_stop()).collect();
    for seat in &running {
        seat.end("TERM")?;
    }
    Ok(running.len())
}

/// Runs one of the prompt's own commands, and returns its answer.
async fn obey(dir: &Path, text: &str) -> Result<String, Failure> {
    let (action, who) = text.split_once(' ').unwrap_or((text, ""));
    let words = who.split([' ', ',']).filter(|word| !word.is_empty());
    let numbers: Result<Vec<u16>, String> = words.map(seat::number).collect();
    let network = match (action, &numbers.map_err(Failure::usage)?[..]) {
        ("heal", []) => Network::whole(dir)?,
        ("heal", _) => return Err(Failure::usage(":heal ends all cuts, and takes no node")),
        ("cut", numbers @ [_, ..]) => Network::cut(dir, numbers)?,
        (_, [number]) => {
            Seat::numbered(dir, *number)?.act(action).await?;
            return Ok("ok".to_owned());
        }
        _ => return Err(Failure::usage("name one node, for example :kill n2")),
    };
    network.apply().await?;
    Ok(network.describe(":heal"))
}

fn answer(format: Format, json: &serde_json::Value, text: &str) -> Result<(), Failure> {
    match format {
        Format::Json => line(&json.to_string()),
        Format::Table => line(text),
    }
}
