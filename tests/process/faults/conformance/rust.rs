//! The driver of the Rust library. It does what `driver.py` and `driver.mjs` in `tests/conformance` do.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use quorate_client::{
    Batch, Bucket, Client, ContentType, Context, Feed, Get, Got, LockGuard, Outcome, Profile, Put,
    Result, Retry, Sibling, Write, Written,
};
use quorate_harness::{WAIT_MAX, cases::Terms};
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
    user: Arc<User>,
    begun: Option<JoinHandle<Value>>,
}

/// The client of one `connect` step, and what it holds.
struct User {
    profile: Profile,
    settings: Terms,
    /// The first call connects, as it does in the other libraries.
    client: OnceCell<Client>,
    lock: Mutex<Option<LockGuard>>,
    feed: Mutex<Option<Feed>>,
}

impl RustDriver {
    pub(super) fn new(profile: Profile) -> Self {
        Self {
            user: User::new(profile, Terms::default()),
            begun: None,
        }
    }

    pub(super) async fn ask(&mut self, verb: &str, mut terms: Terms) -> Value {
        match verb {
            "connect" => self.user = User::new(self.user.profile.clone(), terms),
            "begin" => self.begun = Some(self.spawn(text(&terms.words.remove(0)), terms)),
            "finish" => return self.begun.take().unwrap().await.unwrap(),
            _ => return self.spawn(verb.to_owned(), terms).await.unwrap(),
        }
        json!({})
    }

    fn spawn(&self, verb: String, terms: Terms) -> JoinHandle<Value> {
        let user = self.user.clone();
        tokio::spawn(async move {
            let call = Box::pin(user.call(&verb, terms));
            show(timeout(WAIT_MAX, call).await.expect("the call ends"))
        })
    }
}

impl User {
    fn new(mut profile: Profile, settings: Terms) -> Arc<Self> {
        profile.nodes = settings.words.iter().map(text).collect();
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

    async fn call(&self, verb: &str, mut terms: Terms) -> Result<Value> {
        let client = self.client.get_or_try_init(|| self.connect()).await?;
        match verb {
            "lock" => {
                let lock = client.lock(word(&terms, 0), word(&terms, 1));
                let guard = lock
                    .lease(seconds(&terms.options["lease"]))
                    .acquire()
                    .await?;
                return Ok(json!({ "token": self.lock.lock().await.insert(guard).token() }));
            }
            "lost" => self.lock.lock().await.as_ref().unwrap().lost().await,
            "unlock" => self.lock.lock().await.take().unwrap().release().await?,
            "follow" => {
                let key = word(&terms, 1);
                let mut feed = self.feed.lock().await;
                let feed = feed.get_or_insert_with(|| client.feed(word(&terms, 0)));
                while !feed
                    .next()
                    .await?
                    .changes
                    .iter()
                    .any(|change| change.key == key)
                {}
            }
            _ => {
                let bucket = client.bucket(text(&terms.words.remove(0)));
                return Box::pin(on_bucket(&bucket, verb, &terms)).await;
            }
        }
        Ok(json!({}))
    }
}

async fn on_bucket(bucket: &Bucket, verb: &str, terms: &Terms) -> Result<Value> {
    let word = |at| word(terms, at);
    let write = match verb {
        "get" => return get(bucket, terms).send().await.map(got),
        "wait" => {
            let waiting = bucket
                .get(word(0))
                .unless(&None)
                .wait(Duration::from_mins(1));
            return Ok(got(waiting.send().await?.unwrap()));
        }
        "update" => return update(bucket, terms).await.map(written),
        "edit" => {
            let (name, value) = (word(1), terms.words[2].clone());
            let edit = move |document: &mut BTreeMap<String, Box<RawValue>>| {
                document.insert(name.clone(), to_raw_value(&value).unwrap());
            };
            return bucket.edit_json(word(0), edit).send().await.map(written);
        }
        "delete" => {
            return options(bucket.delete(word(0)), terms)
                .send()
                .await
                .map(written);
        }
        "get_many" => return Ok(each(batch(terms, |it| get(bucket, it)).send().await, got)),
        "put_many" | "patch_many" => {
            return Ok(each(
                batch(terms, |it| put(bucket, verb, it)).send().await,
                written,
            ));
        }
        "delete_many" => {
            let deletes = batch(terms, |it| options(bucket.delete(text(&it.words[0])), it));
            return Ok(each(deletes.send().await, written));
        }
        "put" | "patch" => put(bucket, verb, terms),
        "add" => options(bucket.add(word(0), word(1)), terms),
        "increment" => options(bucket.increment(word(0), 1), terms),
        "renew" => options(bucket.renew(word(0)).ttl(seconds(&terms.words[1])), terms),
        _ => panic!("there is no call {verb}"),
    };
    write.send().await.map(written)
}

fn batch<O: quorate_client::Operation>(terms: &Terms, operation: impl Fn(&Terms) -> O) -> Batch<O> {
    terms.entries.iter().map(operation).collect()
}

fn get(bucket: &Bucket, terms: &Terms) -> Get {
    terms.options.iter().fold(
        bucket.get(word(terms, 0)),
        |get, (name, value)| match name.as_str() {
            "sort" => get.sort(text(value)),
            "timeout" => get.timeout(seconds(value)),
            _ => panic!("a get has no option {name}"),
        },
    )
}

fn put(bucket: &Bucket, verb: &str, terms: &Terms) -> Put {
    let mut terms = terms.clone();
    let mut put = if verb.starts_with("patch") {
        bucket.patch(word(&terms, 0), terms.words[1].to_string())
    } else {
        bucket.put(word(&terms, 0), word(&terms, 1))
    };
    if let Some(ttl) = terms.options.remove("ttl") {
        put = put.ttl(seconds(&ttl));
    }
    if let Some(name) = terms.options.remove("content_type") {
        put = put.content_type(ContentType::try_from(text(&name)).unwrap());
    }
    options(put, &terms)
}

fn options<Kind>(write: Write<Kind>, terms: &Terms) -> Write<Kind> {
    let context = |value: &Value| {
        let text = value.as_str().filter(|text| !text.is_empty());
        text.map(|text| Context::from_text(text).unwrap())
    };
    terms
        .options
        .iter()
        .fold(write, |write, (name, value)| match name.as_str() {
            "again" => write.again(text(value).parse().unwrap()),
            "context" => write.context(&context(value)),
            "if_absent" => write.if_absent(),
            "if_match" => write.if_match(&context(value)),
            "sort" => write.sort(text(value)),
            "timeout" => write.timeout(seconds(value)),
            _ => panic!("a write has no option {name}"),
        })
}

async fn update(bucket: &Bucket, terms: &Terms) -> Result<Written> {
    let suffix = word(terms, 1);
    let mut update = bucket.update(word(terms, 0), move |siblings: &[Sibling]| {
        values(siblings).concat() + &suffix
    });
    for (name, value) in &terms.options {
        update = match name.as_str() {
            "content_type" => update.content_type(ContentType::try_from(text(value)).unwrap()),
            "ttl" => update.ttl(seconds(value)),
            _ => panic!("an update has no option {name}"),
        };
    }
    update.send().await
}

fn show(result: Result<Value>) -> Value {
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

fn each<T>(results: Vec<Result<T>>, to_json: fn(T) -> Value) -> Value {
    let entries: Vec<Value> = results
        .into_iter()
        .map(|result| show(result.map(to_json)))
        .collect();
    json!({ "entries": entries })
}

fn got(got: Got) -> Value {
    let first = got.siblings.first();
    let end = first.and_then(|sibling| sibling.expires_at);
    let parse = |text: &[u8]| serde_json::from_slice::<Value>(text).ok();
    let conflicts: BTreeMap<String, Vec<_>> = (got.conflicts().iter())
        .map(|(pointer, texts)| {
            (
                pointer.clone(),
                texts.iter().map(|text| parse(text)).collect(),
            )
        })
        .collect();
    json!({
        "values": values(&got.siblings),
        "document": first.and_then(|sibling| parse(&sibling.value)),
        "conflicts": conflicts,
        "context": got.context.map(|context| context.to_text()),
        "content_type": first.map(|sibling| &sibling.content_type),
        "ttl": end.map(|end| end.duration_since(SystemTime::now()).unwrap_or_default().as_secs()),
    })
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "it is the argument of `Result::map`"
)]
fn written(written: Written) -> Value {
    json!({ "context": written.context().ok().map(Context::to_text), "number": written.sum })
}

fn values(siblings: &[Sibling]) -> Vec<String> {
    let values = siblings
        .iter()
        .map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned());
    let mut values: Vec<String> = values.collect();
    values.sort();
    values
}

fn word(terms: &Terms, at: usize) -> String {
    text(&terms.words[at])
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs_f64(value.as_f64().unwrap())
}
