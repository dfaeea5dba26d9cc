//! Measures what many HTTP connections cost a node: memory when idle, CPU time when waiting, and throughput.
//! Also measures how much one user's connection flood reduces another user's throughput.

use std::{
    fs,
    io::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use bytesize::ByteSize;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_wire::ErrorBody;
use tokio::{
    io::{AsyncWriteExt as _, copy, sink},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    driver::{Driver as _, Servers, http::Http},
    errors::internal_error,
    options::ConnectionsOptions,
    system_stats::{ProcessUsage, Processes},
};

const BUCKET: &str = "default";
const KEY: &str = "connections";
/// Throughput is compared between these two numbers of connections.
const FEW_CONNECTIONS: usize = 64;
const MANY_CONNECTIONS: usize = 4_000;
const ROUNDS: usize = 3;

/// Prints memory per idle connection, throughput, and the CPU cost of long polls. Fails if a request fails.
pub(crate) async fn run(options: &ConnectionsOptions) -> Result<bool, ErrorBody> {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).map_err(internal_error)?;
    setrlimit(Resource::RLIMIT_NOFILE, files, files).map_err(internal_error)?;
    let read = |name: &str| {
        let path = options.dir.join(name);
        fs::read_to_string(&path)
            .map_err(|error| internal_error(format!("{}: {error}", path.display())))
    };
    let servers = Servers {
        addresses: vec![options.http.clone()],
        password: Some(read("http.token")?.trim().to_owned()),
        plaintext: false,
        pids: vec![read("node1/node.pid")?.trim().parse().map_err(internal_error)?],
    };
    let mut node = Processes::from_pids(&servers.pids);
    let mut usage = || node.usage().pop().unwrap_or_default();
    let print = |line: String| writeln!(io::stdout(), "{line}").map_err(internal_error);
    let step = options.duration / 12;
    let writer = Http::connect(&servers, BUCKET).await?;
    let context = writer.read(KEY).await?.context;
    writer.write(KEY, vec![b'x'; 100].into(), context.as_ref()).await?;

    if let Some(token) = &options.flood {
        return measure_floods(options, &servers, token).await;
    }

    usage();
    sleep(step).await;
    let empty = usage();
    let bytes_each = |now: ProcessUsage| {
        let grown =
            now.resident_bytes.unwrap_or(0).saturating_sub(empty.resident_bytes.unwrap_or(0));
        ByteSize(grown / u64::from(options.connections))
    };
    let mut clients = Vec::new();
    for _ in 0..options.connections {
        let client = Http::new(&servers, BUCKET);
        client.read(KEY).await?;
        clients.push(Arc::new(client));
    }
    print(format!("{} idle connections: {} each", clients.len(), bytes_each(usage())))?;

    for _ in 0..ROUNDS {
        let [few, many] = [FEW_CONNECTIONS, MANY_CONNECTIONS].map(|count| count.min(clients.len()));
        let of_few = gets_per_second(&clients[..few], step).await?;
        let of_many = gets_per_second(&clients[..many], step).await?;
        let ratio = of_many / of_few;
        print(format!(
            "gets/s: {of_few:.0} on {few} connections, {of_many:.0} on {many}: {ratio:.2}"
        ))?;
    }

    let mut waiters = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        waiters
            .spawn(async move { client.read(&format!("never-{number}?wait=1h")).await.map(drop) });
    }
    sleep(step).await;
    usage();
    sleep(options.duration).await;
    let waiting = usage();
    if let Some(ended) = waiters.try_join_next() {
        return Err(internal_error(format!("a long-poll request ended unexpectedly: {ended:?}")));
    }
    print(format!(
        "{} idle waiters: {:.1} % of a core, against {:.1} % without; {} each",
        waiters.len(),
        100.0 * waiting.cpu.div_duration_f64(options.duration),
        100.0 * empty.cpu.div_duration_f64(step),
        bytes_each(waiting),
    ))?;
    Ok(true)
}

/// What each connection of a flood does after it has sent its bytes.
#[derive(Clone, Copy)]
enum FloodBehaviour {
    /// Reads until the node closes it, and then connects again.
    Reconnects,
    NeverReads,
}

/// Prints one user's throughput before and during each kind of connection flood by another user.
async fn measure_floods(
    options: &ConnectionsOptions,
    servers: &Servers,
    token: &str,
) -> Result<bool, ErrorBody> {
    use FloodBehaviour::{NeverReads, Reconnects};
    let victims: Vec<_> =
        (0..FEW_CONNECTIONS).map(|_| Arc::new(Http::new(servers, BUCKET))).collect();

    let context = victims[0].read("large").await?.context;
    victims[0].write("large", vec![b'x'; 1_000_000].into(), context.as_ref()).await?;
    let head = |method: &str, key: &str, length: usize| {
        format!(
            "{method} /kv/{BUCKET}/{key} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-length: {length}\r\n\r\n"
        )
    };
    let all = options.connections;
    let step = options.duration / 12;
    for (name, count, bytes, behaviour) in [
        ("unauthenticated", all, "GET /".to_owned(), Reconnects),
        ("waiters", all, head("GET", "never?wait=1h", 0), Reconnects),
        ("busy readers", all / 10, head("GET", KEY, 0).repeat(200) + "end\r\n", Reconnects),
        ("slow senders", all / 10, head("PUT", "slow", 1 << 20) + &"x".repeat(100_000), Reconnects),
        ("slow readers", all / 10, head("GET", "large", 0).repeat(20), NeverReads),
    ] {
        let alone = gets_per_second(&victims, step).await?;
        let bytes: Arc<str> = bytes.into();
        let mut flood = JoinSet::new();
        for _ in 0..count {
            flood.spawn(run_flood_connection(options.http.clone(), bytes.clone(), behaviour));
        }
        sleep(step / 2).await;
        let flooded = gets_per_second(&victims, step).await?;
        flood.shutdown().await;
        let ratio = flooded / alone;
        let line =
            format!("gets/s: {alone:.0} alone, {flooded:.0} beside {count} {name}: {ratio:.2}");
        writeln!(io::stdout(), "{line}").map_err(internal_error)?;
        sleep(step / 2).await;
    }
    Ok(true)
}

/// Runs one connection of a flood. The node is expected to close it, so errors are ignored.
async fn run_flood_connection(address: String, bytes: Arc<str>, behaviour: FloodBehaviour) {
    while let Ok(mut stream) = TcpStream::connect(&address).await {
        let _ = stream.write_all(bytes.as_bytes()).await;
        match behaviour {
            FloodBehaviour::Reconnects => drop(copy(&mut stream, &mut sink()).await),
            FloodBehaviour::NeverReads => std::future::pending().await,
        }
    }
}

/// Measures gets per second, with one request in flight per client.
async fn gets_per_second(clients: &[Arc<Http>], duration: Duration) -> Result<f64, ErrorBody> {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for client in clients {
        let client = client.clone();
        tasks.spawn(async move {
            let mut gets = 0_u32;
            while began.elapsed() < duration {
                client.read(KEY).await?;
                gets += 1;
            }
            Ok(gets)
        });
    }
    let gets: Result<u32, ErrorBody> = tasks.join_all().await.into_iter().sum();
    Ok(f64::from(gets?) / began.elapsed().as_secs_f64())
}
