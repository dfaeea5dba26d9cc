//! The conformance driver for the Rust library, like `driver.py` and `driver.mjs` in `tests/conformance`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use quorate_client::{
    Batch, BatchError, BoxError, Bucket, Client, Codec, ContentType, Context, ErrorCode, Feed, Get,
    Got, LockGuard, Outcome, Profile, Put, Result, Retry, Sibling, Update, Write, Written,
};
use quorate_harness::{WAIT_MAX, conformance_cases::StepArgs};
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};
use tokio::{
    sync::{Mutex, OnceCell},
    task::JoinHandle,
    time::timeout,
};

pub(super) struct RustDriver {
    state: Arc<ClientState>,
    background_call: Option<JoinHandle<Value>>,
}

/// The client created by one `connect` step, with its current lock and feed.
struct ClientState {
    profile: Profile,
    settings: StepArgs,
    /// Connected lazily on the first call, as in the other libraries.
    client: OnceCell<Client>,
    lock: Mutex<Option<LockGuard>>,
    feed: Mutex<Option<Feed>>,
}

impl RustDriver {
    pub(super) fn new(profile: Profile) -> Self {
        Self { state: ClientState::new(profile, StepArgs::default()), background_call: None }
    }

    pub(super) async fn execute(&mut self, verb: &str, mut args: StepArgs) -> Value {
        match verb {
            "connect" => self.state = ClientState::new(self.state.profile.clone(), args),
            "begin" => {
                self.background_call = Some(self.spawn(text(&args.positional.remove(0)), args));
            }
            "finish" => return self.background_call.take().unwrap().await.unwrap(),
            _ => return self.spawn(verb.to_owned(), args).await.unwrap(),
        }
        json!({})
    }

    fn spawn(&self, verb: String, args: StepArgs) -> JoinHandle<Value> {
        let state = self.state.clone();
        tokio::spawn(async move {
            let call = Box::pin(state.call(&verb, args));
            result_to_json(timeout(WAIT_MAX, call).await.expect("the call ends"))
        })
    }
}

impl ClientState {
    fn new(mut profile: Profile, settings: StepArgs) -> Arc<Self> {
        profile.nodes = settings.positional.iter().map(text).collect();
        profile.site = None;
        Arc::new(Self {
            profile,
            settings,
            client: OnceCell::new(),
            lock: Mutex::default(),
            feed: Mutex::default(),
        })
    }

    async fn connect(&self) -> Result<Client> {
        let mut builder = Client::builder(&self.profile);
        for (name, value) in &self.settings.options {
            builder = match name.as_str() {
                "discover" => builder.discover(*value == true),
                "max_connections" => builder.max_in_flight(value.to_string().parse().unwrap()),
                "site" => builder.site(text(value)),
                "timeout" => builder.timeout(seconds(value)),
                _ => panic!("a client has no option {name}"),
            };
        }
        Ok(builder.connect().await?)
    }

    async fn call(&self, verb: &str, mut args: StepArgs) -> Result<Value> {
        let client = self.client.get_or_try_init(|| self.connect()).await?;
        match verb {
            "lock" => {
                let lock = client.bucket(string_arg(&args, 0)).lock(string_arg(&args, 1));
                let guard = lock.lease(seconds(&args.options["lease"])).acquire().await?;
                return Ok(json!({ "token": self.lock.lock().await.insert(guard).token() }));
            }
            "lost" => self.lock.lock().await.as_ref().unwrap().lost().await,
            "unlock" => self.lock.lock().await.take().unwrap().release().await?,
            "follow" => {
                let key = string_arg(&args, 1);
                let mut feed = self.feed.lock().await;
                let feed = feed.get_or_insert_with(|| client.bucket(string_arg(&args, 0)).feed());
                while !feed.next().await?.changes.iter().any(|change| change.key == key) {}
            }
            _ => {
                let bucket = client.bucket(text(&args.positional.remove(0)));
                return Box::pin(call_on_bucket(&bucket, verb, &args)).await;
            }
        }
        Ok(json!({}))
    }
}

async fn call_on_bucket(bucket: &Bucket, verb: &str, args: &StepArgs) -> Result<Value> {
    let word = |at| string_arg(args, at);
    let write = match verb {
        "get" => return get(bucket, args).await.map(read_to_json),
        "wait" => {
            let waiting = get(bucket, args).unless(&None).wait(Duration::from_mins(1));
            return Ok(read_to_json(waiting.await?.unwrap()));
        }
        "update" => return update(bucket, args).await.map(|_| json!({})),
        "edit" => {
            let (name, value) = (word(1), args.positional[2].clone());
            let documents = bucket.json::<BTreeMap<String, Box<RawValue>>>();
            let edit = documents.update(word(0), |document| {
                let mut document = document.unwrap_or_default();
                document.insert(name.clone(), to_raw_value(&value).unwrap());
                Update::Put(document)
            });
            return edit.await.map(|_| json!({}));
        }
        "tally" => {
            let documents = bucket.json::<BTreeMap<String, u64>>();
            for _ in 0..args.positional[1].as_u64().unwrap() {
                let edit = documents.update(word(0), |document| {
                    let mut document = document.unwrap_or_default();
                    *document.entry("n".to_owned()).or_default() += 1;
                    Update::Put(document)
                });
                edit.await?;
            }
            return Ok(json!({}));
        }
        "claim" => {
            for number in 0..args.positional[1].as_u64().unwrap() {
                match bucket.put(format!("{}{number}", word(0)), "v").if_absent().await {
                    Err(error) if error.code() != ErrorCode::Conflict => return Err(error),
                    _ => {}
                }
            }
            return Ok(json!({}));
        }
        "counter" => {
            let sum = bucket.json::<i128>().get(word(0)).await?.value;
            return Ok(json!({ "sum": sum.unwrap_or(0).to_string() }));
        }
        "delete" => {
            return with_options(bucket.delete(word(0)), args).await.map(write_to_json);
        }
        "get_many" => {
            return Ok(batch_to_json(batch(args, |it| get(bucket, it)).await, read_to_json));
        }
        "put_many" | "patch_many" => {
            return Ok(writes_to_json(batch(args, |it| put(bucket, verb, it)).await));
        }
        "delete_many" => {
            let deletes =
                batch(args, |it| with_options(bucket.delete(text(&it.positional[0])), it));
            return Ok(writes_to_json(deletes.await));
        }
        "put" | "patch" => put(bucket, verb, args),
        "add" => with_options(bucket.add(word(0), word(1)), args),
        "increment" => {
            let by = args.positional.get(1).map_or(1, |by| by.as_i64().unwrap());
            with_put_options(bucket.increment(word(0), by), args)
        }
        "renew" => with_options(with_ttl(bucket.renew(word(0)), &args.positional[1]), args),
        _ => panic!("there is no call {verb}"),
    };
    write.await.map(write_to_json)
}

fn batch<O: quorate_client::Operation>(
    args: &StepArgs,
    operation: impl Fn(&StepArgs) -> O,
) -> Batch<O> {
    args.batch_entries.iter().map(operation).collect()
}

fn get(bucket: &Bucket, args: &StepArgs) -> Get {
    args.options.iter().fold(bucket.get(string_arg(args, 0)), |get, (name, value)| {
        match name.as_str() {
            "sort" => get.sort(text(value)),
            "timeout" => get.timeout(seconds(value)),
            _ => panic!("a get has no option {name}"),
        }
    })
}

fn put(bucket: &Bucket, verb: &str, args: &StepArgs) -> Put {
    let key = string_arg(args, 0);
    let put = if verb.starts_with("patch") {
        bucket.patch(key, args.positional[1].to_string())
    } else {
        let value = string_arg(args, 1);
        let count = value.strip_prefix("v*").map(|count| count.parse().unwrap());
        bucket.put(key, count.map_or(value, |count| "v".repeat(count)))
    };
    with_put_options(put, args)
}

fn with_put_options(mut put: Put, args: &StepArgs) -> Put {
    let mut args = args.clone();
    if args.options.remove("resolve").is_some() {
        put = put.resolve_conflicts();
    }
    if let Some(ttl) = args.options.remove("ttl") {
        put = with_ttl(put, &ttl);
    }
    if let Some(name) = args.options.remove("content_type") {
        put = put.content_type(ContentType::try_from(text(&name)).unwrap());
    }
    with_options(put, &args)
}

fn with_ttl(put: Put, ttl: &Value) -> Put {
    if ttl == "never" { put.never_expires() } else { put.ttl(seconds(ttl)) }
}

fn with_options<Kind>(write: Write<Kind>, args: &StepArgs) -> Write<Kind> {
    let context = |value: &Value| {
        let text = value.as_str().filter(|text| !text.is_empty());
        text.map(|text| Context::from_text(text).unwrap())
    };
    args.options.iter().fold(write, |write, (name, value)| match name.as_str() {
        "again" => write.retry_of(text(value).parse().unwrap()),
        "context" => write.context(&context(value)),
        "if_absent" => write.if_absent(),
        "if_exists" => write.if_exists(),
        "if_match" => write.if_match(&context(value)),
        "sort" => write.sort(text(value)),
        "timeout" => write.timeout(seconds(value)),
        _ => panic!("a write has no option {name}"),
    })
}

/// Reads a value as a list of one text, so that merging can sort the siblings. Writes the texts joined.
struct Texts;

impl Codec<Vec<String>> for Texts {
    fn encode(&self, texts: &Vec<String>) -> Result<Vec<u8>, BoxError> {
        Ok(texts.concat().into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<String>, BoxError> {
        Ok(vec![String::from_utf8(bytes.to_vec())?])
    }
}

async fn update(bucket: &Bucket, args: &StepArgs) -> Result<Option<Vec<String>>> {
    let bucket = bucket.with_codec(Texts).merge_with(|older, newer| [older, newer].concat());
    let mut update = bucket.update(string_arg(args, 0), |texts| {
        let mut texts = texts.unwrap_or_default();
        texts.sort();
        texts.push(string_arg(args, 1));
        Update::Put(texts)
    });
    for (name, value) in &args.options {
        update = match name.as_str() {
            "content_type" => update.content_type(ContentType::try_from(text(value)).unwrap()),
            "ttl" if value == "never" => update.never_expires(),
            "ttl" => update.ttl(seconds(value)),
            _ => panic!("an update has no option {name}"),
        };
    }
    update.await
}

fn result_to_json(result: Result<Value>) -> Value {
    result.unwrap_or_else(|error| {
        let op_id = match error.retry() {
            Retry::SameOperation(id) => Some(id.to_string()),
            _ => None,
        };
        json!({
            "error": error.code().as_str(),
            "maybe_applied": error.outcome() == Outcome::Unknown,
            "op_id": op_id,
            "message": error.to_string(),
            "cause": error.cause_code(),
        })
    })
}

fn batch_to_json<T>(results: Vec<Result<T>>, to_json: fn(T) -> Value) -> Value {
    let error = results.iter().any(Result::is_err).then_some("batch");
    let entries: Vec<Value> =
        results.into_iter().map(|result| result_to_json(result.map(to_json))).collect();
    json!({ "error": error, "entries": entries })
}

fn writes_to_json(batch: Result<Vec<Written>, BatchError>) -> Value {
    let results = batch.map_or_else(|error| error.results, |all| all.into_iter().map(Ok).collect());
    batch_to_json(results, write_to_json)
}

fn read_to_json(got: Got) -> Value {
    let first = got.siblings.first();
    let end = first.and_then(|sibling| sibling.expires_at);
    let parse = |text: &[u8]| serde_json::from_slice::<Value>(text).ok();
    let conflicts: BTreeMap<String, Vec<_>> = (got.conflicts().iter())
        .map(|(pointer, texts)| (pointer.clone(), texts.iter().map(|text| parse(text)).collect()))
        .collect();
    let in_order = values(&got.siblings);
    let mut sorted = in_order.clone();
    sorted.sort();
    json!({
        "values": sorted,
        "in_order": in_order,
        "document": first.and_then(|sibling| parse(&sibling.value)),
        "conflicts": conflicts,
        "context": got.context.map(|context| context.to_text()),
        "content_type": first.map(|sibling| &sibling.content_type),
        "ttl": end.map(|end| end.duration_since(SystemTime::now()).unwrap_or_default().as_secs()),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `Result::map`")]
fn write_to_json(written: Written) -> Value {
    json!({ "context": written.context_for_next_write().map(Context::to_text), "number": written.sum })
}

fn values(siblings: &[Sibling]) -> Vec<String> {
    siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect()
}

fn string_arg(args: &StepArgs, at: usize) -> String {
    text(&args.positional[at])
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs_f64(value.as_f64().unwrap())
}
