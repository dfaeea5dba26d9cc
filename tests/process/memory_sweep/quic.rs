//! The QUIC requests, found by probing their decoder: it rejects unknown kinds, and its errors name the
//! fields and variants that it expects.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{Endpoint, RecvStream, SendStream, TransportConfig};
use quorate_client::tls::{Alpn, Role, SERVER_NAME};
use quorate_harness::embedded_cluster::{CLUSTER_ID, EmbeddedCluster};
use quorate_wire::{
    DecodeError, Hello, Request, encode_body,
    frame::{HEADER_BYTES, Header, kind},
};

use crate::{Client, HOSTILE_CHARACTER, INPUT_BYTES, SOCKET_BUFFER_BYTES, Sweep, hostile_json};

const NIL: &[u8] = &[0xc0];
const ONE: &[u8] = &[1];
const FALSE: &[u8] = &[0xc2];
/// An extension value, which no field accepts.
const EXTENSION: &[u8] = &[0xd4, 0, 0];
/// The step of a path that enters a list.
const ELEMENT: &str = "[]";

fn text(text: &str) -> Vec<u8> {
    encode_body(&text).unwrap()
}

fn binary(bytes: &[u8]) -> Vec<u8> {
    encode_body(&Bytes::copy_from_slice(bytes)).unwrap()
}

fn header(marker: u8, count: usize) -> Vec<u8> {
    [&[marker][..], &u32::try_from(count).unwrap().to_be_bytes()].concat()
}

fn list(element: &[u8], count: usize) -> Vec<u8> {
    [header(0xdd, count), element.repeat(count)].concat()
}

fn map(fields: impl IntoIterator<Item = (String, Vec<u8>)>) -> Vec<u8> {
    let fields: Vec<_> =
        fields.into_iter().map(|(name, value)| [text(&name), value].concat()).collect();
    [header(0xdf, fields.len()), fields.concat()].concat()
}

/// A place in the body of one kind of request.
#[derive(Clone)]
struct Place {
    kind: u16,
    path: Vec<String>,
}

/// What the decoder accepts at a [`Place`].
enum Shape {
    /// A number, a text or a boolean, with an example.
    Value(Vec<u8>),
    Optional(Box<Self>),
    List(Box<Self>),
    Struct(Vec<(String, Self)>),
    /// A variant without data has no shape.
    Enum(Vec<(String, Option<Self>)>),
}

impl Place {
    fn enter(&self, step: &str) -> Self {
        Self { kind: self.kind, path: [&self.path[..], &[step.to_owned()]].concat() }
    }

    /// Returns the decoder's error for a body with only `value` in this place; empty if there is none.
    fn error(&self, value: &[u8]) -> String {
        let body = self.path.iter().rfold(value.to_vec(), |inner, step| {
            if step == ELEMENT { list(&inner, 1) } else { map([(step.clone(), inner)]) }
        });
        Request::decode(self.kind, &body).err().map_or_default(|error| error.to_string())
    }

    fn accepts(&self, value: &[u8]) -> bool {
        let error = self.error(value);
        error.is_empty() || error.contains("missing field")
    }

    fn shape(&self) -> Shape {
        let shape = self.required_shape();
        let is_value = self.path.last().is_some_and(|name| name == "value");
        if self.accepts(NIL) && !is_value { Shape::Optional(shape.into()) } else { shape }
    }

    fn required_shape(&self) -> Shape {
        let error = self.error(&map([("?".to_owned(), NIL.to_vec())]));
        let names = error.split('`').skip(3).step_by(2).map(str::to_owned);
        let field = |name: String| (name.clone(), self.enter(&name).shape());
        if error.contains("unknown field") {
            return Shape::Struct(names.map(field).collect());
        }
        if error.contains("unknown variant") {
            let data = |name: &str| (!self.accepts(&text(name))).then(|| self.enter(name).shape());
            return Shape::Enum(names.map(|name| (name.clone(), data(&name))).collect());
        }
        if error.contains("expected a string") {
            return Shape::Value(text(""));
        }
        let examples = [ONE.to_vec(), FALSE.to_vec(), text("")];
        if let Some(example) = examples.into_iter().find(|example| self.accepts(example)) {
            return Shape::Value(example);
        }
        if self.accepts(&list(&[], 0)) {
            return Shape::List(self.enter(ELEMENT).shape().into());
        }
        assert!(self.accepts(&map([])), "{:?} of kind {}: {error}", self.path, self.kind);
        if !self.accepts(&map([("/a".to_owned(), EXTENSION.to_vec())])) {
            // A map with any keys.
            return Shape::Struct(vec![field("/a".to_owned())]);
        }
        // A struct that ignores unknown fields names only those that are missing.
        let mut fields: Vec<(String, Shape)> = Vec::new();
        while let Some(name) = self.error(&map(valid_fields(&fields, "", ""))).split('`').nth(1)
            && fields.iter().all(|(known, _)| known != name)
            && !self.enter(name).accepts(EXTENSION)
        {
            fields.push(field(name.to_owned()));
        }
        Shape::Struct(fields)
    }
}

/// Returns plausible values for all fields but `except`, so that a request gets past its validation.
fn valid_fields(fields: &[(String, Shape)], except: &str, bucket: &str) -> Vec<(String, Vec<u8>)> {
    let is_write = fields.iter().any(|(name, _)| name == "op_id");
    let value = |name: &str, shape: &Shape| match (name, shape) {
        ("bucket", Shape::Value(_)) => text(bucket),
        ("key", Shape::Value(_)) => text(if is_write { "written" } else { "large" }),
        ("value", _) => text("{}"),
        ("op_id", _) => binary(&[1; 16]),
        ("issued_ms", _) => vec![0],
        ("timeout_ms", _) => encode_body(&10_000).unwrap(),
        _ => shape.valid(bucket),
    };
    let others = fields.iter().filter(|(name, _)| name != except);
    others.map(|(name, shape)| (name.clone(), value(name, shape))).collect()
}

/// A request's body, with a hostile value between two valid parts.
struct Case {
    name: String,
    before: Vec<u8>,
    value: Bytes,
    after: Vec<u8>,
}

impl Case {
    fn new(name: &str, value: impl Into<Bytes>) -> Self {
        Self {
            name: format!(": {name}"),
            before: Vec::new(),
            value: value.into(),
            after: Vec::new(),
        }
    }

    /// Makes the value the first field of a map.
    fn into_field(self, name: &str, others: &[(String, Vec<u8>)]) -> Self {
        let before = [header(0xdf, 1 + others.len()), text(name), self.before].concat();
        let others = others.iter().flat_map(|(name, value)| [text(name), value.clone()].concat());
        let after = self.after.into_iter().chain(others).collect();
        Self { name: format!(".{name}{}", self.name), before, value: self.value, after }
    }
}

impl Shape {
    fn valid(&self, bucket: &str) -> Vec<u8> {
        match self {
            Self::Value(example) => example.clone(),
            Self::Optional(_) => NIL.to_vec(),
            Self::List(_) => list(&[], 0),
            Self::Struct(fields) => map(valid_fields(fields, "", bucket)),
            Self::Enum(variants) => match &variants[0] {
                (name, Some(data)) => map([(name.clone(), data.valid(bucket))]),
                (name, None) => text(name),
            },
        }
    }

    /// Returns each of `hostile` in place of this shape, and in place of each of its parts.
    fn cases(&self, hostile: &[(&str, Bytes)], bucket: &str) -> Vec<Case> {
        let mut cases: Vec<_> =
            hostile.iter().map(|(name, value)| Case::new(name, value.clone())).collect();
        match self {
            Self::Value(_) => {}
            Self::Optional(inner) => return inner.cases(hostile, bucket),
            Self::List(element) => {
                let valid = element.valid(bucket);
                for count in [256, INPUT_BYTES / valid.len()] {
                    cases.push(Case::new(&format!("{count} elements"), list(&valid, count)));
                }
                for case in element.cases(hostile, bucket) {
                    cases.push(Case { before: [header(0xdd, 1), case.before].concat(), ..case });
                }
            }
            Self::Struct(fields) => {
                cases.push(Case::new("valid", self.valid(bucket)));
                for (name, field) in fields {
                    let others = valid_fields(fields, name, bucket);
                    let mut inner = field.cases(hostile, bucket);
                    if name == "value" {
                        inner.extend(
                            hostile_json().map(|(name, json)| Case::new(name, text(&json))),
                        );
                    }
                    cases.extend(inner.into_iter().map(|case| case.into_field(name, &others)));
                }
            }
            Self::Enum(variants) => {
                for (name, data) in variants {
                    let inner = data.iter().flat_map(|data| data.cases(hostile, bucket));
                    cases.extend(inner.map(|case| case.into_field(name, &[])));
                    cases.extend(data.is_none().then(|| Case::new(name, text(name))));
                }
            }
        }
        cases
    }
}

fn frame(kind: u16, body: &[&[u8]]) -> Bytes {
    let body = body.concat();
    let header = Header { length: body.len().try_into().unwrap(), kind, flags: 0, id: 1 };
    [&header.encode()[..], &body].concat().into()
}

/// A client whose stream accepts only the start of a response until it is read.
struct SlowReader {
    send: SendStream,
    receive: RecvStream,
    response: Option<Header>,
}

impl SlowReader {
    async fn connect(cluster: &EmbeddedCluster, role: Role) -> Self {
        let credentials = cluster.credentials(role, "sweep");
        let mut transport = TransportConfig::default();
        transport.stream_receive_window(SOCKET_BUFFER_BYTES.into()).max_idle_timeout(None);
        let mut config = credentials.client_config(Alpn::Client, None).unwrap();
        config.transport_config(Arc::new(transport));
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let connecting = endpoint.connect_with(config, cluster.address(0), SERVER_NAME).unwrap();
        let (send, receive) = connecting.await.unwrap().open_bi().await.unwrap();
        let mut client = Self { send, receive, response: None };
        let hello = encode_body(&Hello::new(CLUSTER_ID, "sweep", 0)).unwrap();
        client.send(frame(kind::HELLO, &[&hello])).await;
        assert_eq!(client.read_body().await, None);
        client
    }

    /// Reads the rest of the response, and returns it if it is an error.
    async fn read_body(&mut self) -> Option<Vec<u8>> {
        let header = self.response.take()?;
        let mut body = vec![0; header.length as usize];
        self.receive.read_exact(&mut body).await.unwrap();
        (header.kind == kind::ERROR).then_some(body)
    }
}

impl Client for SlowReader {
    async fn send(&mut self, request: Bytes) {
        self.send.write_chunk(request).await.unwrap();
        loop {
            let mut bytes = [0; HEADER_BYTES];
            self.receive.read_exact(&mut bytes).await.unwrap();
            let header = *self.response.insert(Header::decode(bytes, usize::MAX).unwrap());
            // The node pushes each new ring.
            if (header.id, header.kind) != (0, kind::RING_REPLY) {
                return;
            }
            self.read_body().await;
        }
    }

    async fn finish(&mut self) -> Option<Vec<u8>> {
        let error = self.read_body().await;
        // The node keeps a response until it is acknowledged, and only another request does that at once.
        self.send(frame(kind::GET, &[NIL])).await;
        self.read_body().await;
        error
    }
}

pub(crate) async fn sweep(sweep: &mut Sweep, cluster: &EmbeddedCluster) {
    let names = (0..INPUT_BYTES / 10).map(|number| (format!("/{number}"), vec![0x91, 0xa1, b'0']));
    let hostile = [
        ("a long text", text(&HOSTILE_CHARACTER.repeat(INPUT_BYTES))),
        ("many empty texts", list(&text(""), INPUT_BYTES)),
        ("many short texts", list(&text("ab"), INPUT_BYTES / 3)),
        ("many fields", map(names)),
        ("deep nesting", [vec![0x91; INPUT_BYTES], NIL.to_vec()].concat()),
    ]
    .map(|(name, value)| (name, Bytes::from(value)));
    // An admin's requests get furthest, and have the most generous limits.
    let mut client = SlowReader::connect(cluster, Role::Admin).await;
    let is_known =
        |kind: &u16| !matches!(Request::decode(*kind, NIL), Err(DecodeError::UnknownKind { .. }));
    for kind in (0..=u16::MAX).filter(is_known) {
        let shape = Place { kind, path: Vec::new() }.shape();
        for bucket in ["items", "documents"] {
            for Case { name, before, value, after } in shape.cases(&hostile, bucket) {
                if bucket == "items" || name.contains(".value") || name.contains(".conflicts") {
                    let name = format!("QUIC kind {kind} in {bucket}, body{name}");
                    sweep.check(&name, &mut client, frame(kind, &[&before, &value, &after])).await;
                }
            }
        }
    }
}
