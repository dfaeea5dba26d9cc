//! Tries every request on every port with every kind of credential. Fails if a request is not listed here.
//!
//! All requests target the bucket `redis`. Requests that would change the cluster have invalid arguments, so
//! they fail after the access check.

use std::collections::BTreeSet;

use quorate_client::tls::{Alpn, Credentials};
use quorate_harness::{
    DevCluster,
    embedded_cluster::FrameClient,
    http::HttpClient,
    redis::{RedisClient, has_prefix},
    words,
};
use quorate_wire::{
    AccessChange, AccessRequest, BucketChange, BucketOptions, BucketRequest, ErrorCode,
    ExplainRequest, FeedRequest, GetRequest, KeysRequest, MaintenanceRequest, QueryRange,
    QueryRequest, QuerySource, Request, Response, RingRequest, StagedChange, Subject, WaitRequest,
    WatchedRead, WithTimeout, WriteRequest,
};

use self::Permission::{Admin, Login, Public, Read, ReadAll, Write, WriteAll};
use super::{connect, token};

/// The permission that a request requires. `Read` and `Write` apply to the request's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permission {
    Public,
    Login,
    Read,
    Write,
    ReadAll,
    WriteAll,
    Admin,
}

/// Each user's name, role, grant and expected permissions.
const USERS: [(&str, &str, &str, &[Permission]); 9] = [
    ("root", "admin", "", &[Public, Login, Read, Write, ReadAll, WriteAll, Admin]),
    ("writer", "write", "", &[Public, Login, Read, Write, ReadAll, WriteAll]),
    ("reader", "read", "", &[Public, Login, Read, ReadAll]),
    ("owner", "admin", "--write red*", &[Public, Login, Read, Write]),
    ("guest", "write", "--read redis --write other", &[Public, Login, Read]),
    ("viewer", "read --scoped", "--write *", &[Public, Login, Read]),
    ("neighbour", "write", "--write red redis-* REDIS", &[Public, Login]),
    ("newcomer", "write --scoped", "", &[Public, Login]),
    ("revoked", "admin", "", &[Public]),
];

const TIMEOUT_MS: u32 = 30_000;

/// Builds the (permission, request) rows for a request enum. Fails to compile if a variant is missing.
macro_rules! rows {
    ($type:ty: $($pattern:pat => $rows:expr,)+) => {{
        let _: fn(&$type) = |request| match request { $($pattern)|+ => {} };
        let mut all = Vec::<(Permission, $type)>::new();
        $(for row in $rows {
            assert!(matches!(row.1, $pattern));
            all.push(row);
        })+
        all
    }};
}

fn with_timeout<T>(
    rows: Vec<(Permission, T)>,
    wrap: fn(WithTimeout<T>) -> Request,
) -> impl Iterator<Item = (Permission, Request)> {
    rows.into_iter().map(move |(required, action)| {
        (required, wrap(WithTimeout { action, timeout_ms: TIMEOUT_MS }))
    })
}

fn admin_request_rows() -> [Vec<(Permission, Request)>; 4] {
    use MaintenanceRequest::{
        Compact, Discard, Drain, Hints, Quarantine, Repair, Scrub, Slow, Top, TransferShare, Verify,
    };

    let name = || "redis".to_owned();
    let bucket = rows! { BucketRequest:
        BucketRequest::List => [(Login, BucketRequest::List)],
        BucketRequest::Show { .. } => [(Read, BucketRequest::Show { name: name() })],
        BucketRequest::Change { .. } => [
            (Admin, BucketChange::Create(BucketOptions::default()).for_bucket(name())),
        ],
    };
    let ring = rows! { RingRequest:
        RingRequest::Stage(_) => [(Admin, RingRequest::Stage(StagedChange::Leave { node: name() }))],
        RingRequest::Unstage => [(Admin, RingRequest::Unstage)],
        RingRequest::Plan => [(ReadAll, RingRequest::Plan)],
        RingRequest::Commit { .. } => [(Admin, RingRequest::Commit { digest: name(), force: None })],
        RingRequest::Abort => [(Admin, RingRequest::Abort)],
        RingRequest::Transfers => [(Login, RingRequest::Transfers)],
    };
    let maintenance = rows! { MaintenanceRequest:
        Repair { .. } => [
            (Login, Repair { bucket: None, start: false }),
            (Read, Repair { bucket: Some(name()), start: false }),
            (Admin, Repair { bucket: Some(name()), start: true }),
        ],
        Scrub { .. } => [(Login, Scrub { start: false }), (Admin, Scrub { start: true })],
        Compact { .. } => [(Login, Compact { start: false }), (Admin, Compact { start: true })],
        Verify { .. } => [(Admin, Verify { after: None })],
        Hints => [(Login, Hints)],
        TransferShare { .. } => [
            (Login, TransferShare { percent: None }),
            (Admin, TransferShare { percent: Some(25) }),
        ],
        Quarantine { .. } => [(Admin, Quarantine { node: name(), after: None })],
        Discard { .. } => [(Admin, Discard { node: name(), ids: Vec::new() })],
        Drain { .. } => [(Admin, Drain { node: name(), on: false })],
        MaintenanceRequest::AcceptLoss { .. } => [
            (Admin, MaintenanceRequest::AcceptLoss { node: name(), ranges: Vec::new() }),
        ],
        Top => [(Admin, Top)],
        Slow { .. } => [(Admin, Slow { limit: 1 })],
        MaintenanceRequest::Finalize => [(Admin, MaintenanceRequest::Finalize)],
    };
    let reinstate = AccessChange::Reinstate(Subject::User(name()));
    let access = rows! { AccessRequest:
        AccessRequest::List => [(Admin, AccessRequest::List)],
        AccessRequest::Change(_) => [(Admin, AccessRequest::Change(reinstate))],
    };
    [
        with_timeout(bucket, Request::Bucket).collect(),
        with_timeout(ring, Request::RingChange).collect(),
        with_timeout(maintenance, Request::Maintenance).collect(),
        with_timeout(access, Request::Access).collect(),
    ]
}

fn quic_rows() -> Vec<(Permission, Request)> {
    let name = || "redis".to_owned();
    let get = GetRequest { bucket: name(), ..GetRequest::default() };
    let write = WriteRequest { bucket: name(), ..WriteRequest::default() };
    let keys = KeysRequest { bucket: name(), ..KeysRequest::default() };
    let feed = FeedRequest { bucket: name(), ..FeedRequest::default() };
    let explain = ExplainRequest { bucket: name(), ..ExplainRequest::default() };
    let query = |source| QueryRequest {
        bucket: name(),
        source,
        range: QueryRange::default(),
        reverse: false,
        cursor: "".into(),
        limit: 1,
        r: None,
        timeout_ms: TIMEOUT_MS,
    };
    let items = query(QuerySource::Items("k".into()));
    let index = query(QuerySource::Index(name()));
    let waits = [
        WatchedRead::Key { get: get.clone(), unless: None },
        WatchedRead::Items { query: items.clone(), unless: 0 },
    ];
    let wait = |watched| {
        Request::Wait(Box::new(WaitRequest { watched, wait_ms: 0, timeout_ms: TIMEOUT_MS }))
    };
    let [bucket, ring, maintenance, access] = admin_request_rows();
    rows! { Request:
        Request::Get(_) => [(Read, Request::Get(get))],
        Request::Put(_) => [(Write, Request::Put(write.clone()))],
        Request::Restore(_) => [(Admin, Request::Restore(write.clone()))],
        Request::WriteBatch(_) => [
            (Write, batch(&write, None)), (Admin, batch(&write, Some(Box::default()))),
        ],
        Request::Delete(_) => [(Write, Request::Delete(write))],
        Request::Keys(_) => [(Read, Request::Keys(keys))],
        Request::Query(_) => [(Read, Request::Query(items)), (Read, Request::Query(index))],
        Request::Wait(_) => waits.map(|watched| (Read, wait(watched))),
        Request::Feed(_) => [(Read, Request::Feed(feed))],
        Request::Explain(_) => [(Read, Request::Explain(explain))],
        Request::Ring => [(Login, Request::Ring)],
        Request::Status => [(Login, Request::Status)],
        Request::Bucket(_) => bucket,
        Request::RingChange(_) => ring,
        Request::Maintenance(_) => maintenance,
        Request::Access(_) => access,
    }
}

const ROUTER_SOURCE: &str = include_str!("../../../node/server/src/http.rs");

/// Each row has the required permission, a route, its methods, and the text that replaces its parameters.
const HTTP_ROWS: &[(Permission, &str, &str, &str)] = &[
    (Public, "/health/live", "GET", ""),
    (Public, "/health/ready", "GET", ""),
    (Public, "/health/quorum", "GET", ""),
    (Public, "/metrics", "GET", ""),
    (Public, "/openapi.json", "GET", ""),
    (Login, "/v1/status", "GET", ""),
    (Login, "/v1/nodes", "GET", ""),
    (Login, "/v1/ring", "GET", ""),
    (ReadAll, "/v1/plan", "GET", ""),
    (Login, "/v1/transfers", "GET", ""),
    (Login, "/v1/repair", "GET", ""),
    (Login, "/v1/buckets", "GET", ""),
    (Read, "/v1/buckets/{bucket}", "GET", "redis"),
    (Admin, "/v1/buckets/{bucket}", "PUT DELETE", "red-2"),
    (Admin, "/v1/buckets/{bucket}/indexes/{index}", "PUT DELETE", "redis/indexes/i"),
    (Read, "/v1/buckets/{bucket}/size", "GET", "redis/size"),
    (Login, "/v1/load", "GET", ""),
    (Admin, "/v1/top", "GET", ""),
    (Admin, "/v1/slow", "GET", ""),
    (Login, "/v1/events", "GET", ""),
    (Login, "/events", "GET", ""),
    (Login, "/kv/_batch", "POST", ""),
    (Read, "/kv/{*path}", "GET HEAD", "redis"),
    (Read, "/kv/{*path}", "GET HEAD", "%72edis/k"),
    (Read, "/kv/{*path}", "GET", "redis/k?wait=1ms"),
    (Write, "/kv/{*path}", "PUT POST PATCH DELETE", "redis/k"),
    (Write, "/kv/{*path}", "POST", "redis/k?op=delete"),
    (Read, "/items/{*path}", "GET", "redis/k"),
    (Read, "/index/{*path}", "GET", "redis/i"),
    (Read, "/feed/{*path}", "GET", "redis"),
    (Read, "/v1/explain/{*path}", "GET", "redis/k"),
];

const REDIS_ROWS: [(Permission, &str); 6] = [
    (Public, "auth quit reset"),
    (
        Login,
        "asking client cluster command config discard echo exec function hello info multi ping \
         pubsub punsubscribe readonly readwrite role script select sentinel sunsubscribe time \
         unsubscribe unwatch",
    ),
    (
        Read,
        "bitcount dbsize eval_ro evalsha_ro exists expiretime get getbit getrange hexists hget \
         hgetall hkeys hlen hmget hrandfield hscan hstrlen hvals keys lindex llen lpos lrange \
         memory mget object pexpiretime psubscribe pttl quorate.get randomkey scan scard sdiff \
         sinter sintercard sismember smembers smismember srandmember sscan ssubscribe strlen \
         subscribe substr sunion touch ttl type wait watch zcard zcount zlexcount zmscore \
         zrandmember zrange zrangebylex zrangebyscore zrank zrevrange zrevrangebylex \
         zrevrangebyscore zrevrank zscan zscore",
    ),
    (
        Write,
        "append blmove blpop brpop brpoplpush bzpopmax bzpopmin copy decr decrby del delifeq eval \
         evalsha expire expireat flushdb getdel getex getset hdel hincrby hincrbyfloat hmset hset \
         hsetnx incr incrby incrbyfloat linsert lmove lpop lpush lpushx lrem lset ltrim mset \
         msetnx persist pexpire pexpireat psetex publish quorate.put rename renamenx rpop \
         rpoplpush rpush rpushx sadd sdiffstore set setbit setex setnx setrange sinterstore smove \
         spop spublish srem sunionstore unlink zadd zincrby zpopmax zpopmin zrem zremrangebylex \
         zremrangebyrank zremrangebyscore",
    ),
    (WriteAll, "flushall"),
    (Admin, "slowlog"),
];

fn path(route: &str, parameters: &str) -> String {
    format!("{}{parameters}", route.split('{').next().unwrap())
}

fn check_all_routes_have_rows(admin: &HttpClient) {
    let routes = ROUTER_SOURCE.split(".route(").skip(1).map(|call| call.split('"').nth(1).unwrap());
    let routes: BTreeSet<_> = routes.collect();
    assert_eq!(routes, HTTP_ROWS.iter().map(|row| row.1).collect());
    // Skip `/kv/_batch`, whose other methods fall through to the route `/kv/{*path}`.
    for (_, route, _, parameters) in HTTP_ROWS.iter().filter(|row| row.1 != "/kv/_batch") {
        for method in words("GET PUT POST PATCH DELETE") {
            let has_row = HTTP_ROWS.iter().any(|row| row.1 == *route && row.2.contains(method));
            assert!(
                has_row || super::http_status(admin, method, &path(route, parameters), 0) == 405,
                "{method} {route} has no row"
            );
        }
    }
}

fn check_http(client: &HttpClient, user: &str, rights: &[Permission]) {
    let rejection = if rights.contains(&Login) { 403 } else { 401 };
    for (required, route, methods, parameters) in HTTP_ROWS {
        for method in words(methods) {
            let is_allowed = rights.contains(required);
            // Announce a body but never send it, to check that the node rejects the request without it.
            let length = if !is_allowed && method.starts_with('P') { 100_000 } else { 0 };
            let status = super::http_status(client, method, &path(route, parameters), length);
            let rejected = matches!(status, 401 | 403).then_some(status);
            assert_eq!(
                rejected,
                (!is_allowed).then_some(rejection),
                "{user}: {method} {route} {parameters}: {status}"
            );
        }
    }
    if rights.contains(&Login) {
        for (required, op) in [(Read, "get"), (Write, "put"), (Write, "delete")] {
            let mut operation = serde_json::json!({ "op": op, "bucket": "redis", "key": "k" });
            if op == "put" {
                operation["value"] = "v".into();
            }
            let result = client.send_in_batch(&operation);
            assert_eq!(
                result["status"] != 403,
                rights.contains(&required),
                "{user}: {op}: {result}"
            );
        }
    }
}

/// Returns each Redis command of the node with its required permission and its minimum number of arguments.
fn redis_rows(admin: &mut RedisClient) -> Vec<(Permission, String)> {
    let row = |command: &serde_json::Value| {
        let name = command[0].as_str().unwrap();
        let count = usize::try_from(command[1].as_i64().unwrap().abs()).unwrap();
        let row = REDIS_ROWS.iter().find(|(_, names)| words(names).contains(&name));
        let (required, _) = row.unwrap_or_else(|| panic!("{name} has no row"));
        let arguments = ["redis", "a", "b", "c", "d"][..count - 1].join(" ");
        (*required, format!("{name} {arguments}").trim_end().to_owned())
    };
    admin.call("COMMAND").as_array().unwrap().iter().map(row).collect()
}

fn check_redis(
    dev: &DevCluster,
    token: &str,
    user: &str,
    rights: &[Permission],
    rows: &[(Permission, String)],
) {
    let rejection = if rights.contains(&Login) {
        format!("-NOPERM User {user} ")
    } else {
        "-NOAUTH".to_owned()
    };
    let admin = dev.token();
    for (required, command) in rows {
        // Log in as admin first, to check that `RESET` drops all of the previous user's permissions.
        let mut redis = connect(dev, &admin);
        redis.call("RESET");
        redis.call(&format!("AUTH {token}"));
        let reply = redis.call(command);
        let is_right = if rights.contains(required) {
            !has_prefix(&reply, "-NOPERM") && !has_prefix(&reply, "-NOAUTH")
        } else {
            has_prefix(&reply, &rejection)
        };
        assert!(is_right, "{user}: {command}: {reply}");
    }
}

async fn check_quic(dev: &DevCluster, user: &str, rights: &[Permission]) {
    let [ca, certificate, key] =
        ["ca.pem", "client.pem", "client.key"].map(|file| dev.dir.path().join(user).join(file));
    let credentials = Credentials::load(&ca, &certificate, &key).unwrap();
    let mut client = FrameClient::try_connect(dev.ports.quic(1), &credentials, Alpn::Client).await;
    for (required, request) in quic_rows() {
        let response = match &mut client {
            Ok(client) => client.try_call(&request).await.ok(),
            Err(_) => None,
        };
        let is_allowed = match &response {
            Some(Response::Error(error)) if error.code == ErrorCode::Denied => {
                assert!(error.message.contains(user), "{error}");
                false
            }
            response => response.is_some(),
        };
        assert_eq!(is_allowed, rights.contains(&required), "{user}: {request:?}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_credential_is_allowed_exactly_its_permitted_requests() {
    let dev = DevCluster::with_nodes(1);
    let admin = HttpClient::new(&dev, 1);
    let commands = redis_rows(&mut RedisClient::open_ready(&dev, 1));
    check_all_routes_have_rows(&admin);
    check_http(&admin.without_token(), "nobody", &[Public]);
    dev.ok(&words("access revoke revoked --yes"));
    for (user, role, grant, rights) in USERS {
        if !grant.is_empty() {
            dev.ok(&words(&format!("access grant {user} {grant}")));
        }
        let options = format!("--name {user} --role {role}");
        let token = token(&dev, &options);
        dev.ok(&words(&format!("tls client --ca quorate-dev/ca --out {user} {options}")));
        check_quic(&dev, user, rights).await;
        check_http(&admin.with_token(&token), user, rights);
        check_redis(&dev, &token, user, rights, &commands);
    }
}

fn batch(write: &WriteRequest, restore: Option<Box<quorate_wire::Restore>>) -> Request {
    Request::WriteBatch(quorate_wire::WriteBatchRequest {
        bucket: write.bucket.clone(),
        writes: vec![WriteRequest { restore, ..write.clone() }],
        timeout_ms: TIMEOUT_MS,
    })
}
