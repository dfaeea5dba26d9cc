//! Describes the HTTP interface in `OpenAPI` 3.1: `/openapi.json`.
//!
//! Parameters and bodies come from the types that the handlers read and write, so they cannot differ from
//! the code. This file adds what no type says: paths, headers and statuses.

use std::sync::LazyLock;

use axum::{http::header, response::IntoResponse};
use quorate_view::{
    bucket_size::SizeView,
    cluster::{BucketView, BucketsView, SyncView},
    data::{ExplainView, ReadView, WriteView},
    ring::PlanView,
    top_and_slow::{SlowView, TopView},
};
use quorate_wire::BucketOptions;
use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::{
    batch::BatchBody,
    buckets::IndexBody,
    change_feed::{FeedParameters, FeedView},
    cluster::{ExplainQuery, NodesBody, RingBody, SlowQuery, StatusBody, TransfersBody},
    cluster_load::view::LoadView,
    headers::MERGE_PATCH_CONTENT_TYPE,
    metrics::METRICS_CONTENT_TYPE,
    range_query::{PageView, Parameters},
    read::{GetQuery, KeysPage, KeysQuery},
    write::WriteQuery,
};

const JSON_CONTENT_TYPE: &str = "application/json";
const TEXT_CONTENT_TYPE: &str = "text/plain";
const EVENT_STREAM_CONTENT_TYPE: &str = "text/event-stream";
const KEY_PATH: &str = "/kv/{bucket}/{key}";

pub(super) async fn serve_document() -> impl IntoResponse {
    static OPENAPI_JSON: LazyLock<String> = LazyLock::new(|| build_document().to_string());
    ([(header::CONTENT_TYPE, JSON_CONTENT_TYPE)], OPENAPI_JSON.as_str())
}

fn build_document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
    });
    let mut api = ApiBuilder {
        paths: Map::new(),
        response_schemas: settings.for_serialize().into_generator(),
    };
    add_key_operations(&mut api);
    add_paged_operations(&mut api);
    add_bucket_operations(&mut api);
    add_cluster_operations(&mut api);
    add_top_and_slow_operations(&mut api);
    let mut schemas = api.response_schemas.take_definitions(true);
    let text = json!({ "type": "string" });
    let error = json!({
        "type": "object",
        "required": ["code", "message"],
        "properties": {
            "code": text, "message": text, "limit": text, "stored_on": { "type": "array", "items": text },
            "definite": { "type": "boolean" }, "cause": text, "problem": text, "advice": text,
        },
    });
    schemas.insert("Error".to_owned(), single_field_object_schema("error", &error));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quorate",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Any node accepts any request. A failed request was not applied, \
                 unless the error code is `unknown_outcome`: in that case, retry the write with \
                 the same `X-Quorate-Op-Id`. Behind a proxy, replace `/{key}` in each path by \
                 the query parameter `key`.",
        },
        "security": [{ "token": [] }],
        "paths": api.paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

fn add_key_operations(api: &mut ApiBuilder) {
    let read = api.response_schemas.subschema_for::<ReadView<'_>>();
    let error = error_schema();
    api.add_operation("get", KEY_PATH, "get", "Reads a key")
        .query_params::<GetQuery>()
        .header_param("If-None-Match", "The `ETag` of an earlier response")
        .header_param(
            "X-Quorate-Context",
            "The response must be at least as recent as this context",
        )
        .header_param("X-Quorate-Expect", "`one` to get 412 instead of siblings")
        .with_response(200, "The value; as JSON if `Accept` prefers that", "*/*", json!({}))
        .with_context_headers()
        .json_response::<ReadView<'_>>(300, "The key has siblings")
        .with_response(300, "The key has siblings", "multipart/mixed", json!({}))
        .with_context_headers()
        .empty_response(304, "Nothing has changed")
        .with_response(
            404,
            "The key or the bucket does not exist",
            JSON_CONTENT_TYPE,
            json!({ "anyOf": [read, error] }),
        )
        .json_response::<ReadView<'_>>(412, "The key has siblings, and one value was expected");
    for (method, id, summary, unused) in [
        ("put", "put", "Writes a value", &["blind", "by", "op", "resolve"][..]),
        ("post", "update", "Applies `op` to a value", &[]),
        ("patch", "patch", "Sets and removes fields of a JSON object", &["blind", "by", "op"]),
        ("delete", "delete", "Deletes a key", &["by", "op", "resolve", "ttl"]),
    ] {
        let write = api
            .add_operation(method, KEY_PATH, id, summary)
            .query_params::<WriteQuery>()
            .remove_query_params(unused)
            .header_param(
                "X-Quorate-Context",
                "The causal context from a read; the write replaces the values that were read",
            )
            .header_param(
                "If-Match",
                "A context in quotes fails with 412 if the key has changed since, and `*` if it has no value",
            )
            .header_param("If-None-Match", "`*` fails with 412 if the key exists")
            .header_param(
                "X-Quorate-Op-Id",
                "A version 7 UUID. Retries with the same id are deduplicated",
            )
            .json_response::<WriteView<'_>>(200, "The write is on disk")
            .with_context_headers()
            .error_responses(&[408, 409, 412, 413, 415]);
        if method == "patch" {
            let object = json!({ "schema": { "type": "object" } });
            write.json["requestBody"] =
                json!({ "required": true, "content": { MERGE_PATCH_CONTENT_TYPE: object } });
        } else if method != "delete" {
            let bytes = json!({ "schema": { "type": "string", "format": "binary" } });
            write.json["requestBody"] =
                json!({ "content": { "application/octet-stream": bytes, "*/*": bytes } });
            write.header_param(
                "X-Quorate-Keep-Ttl",
                "`true` in a put: a later renewal overrides `ttl`",
            ).header_param(
                "X-Quorate-Edit",
                "`true` in the put of a document with a context: fails with 412 if a field that it changes \
                 has changed since. With `If-Match` or `If-None-Match`: skips the check if too few replicas \
                 respond",
            );
        }
    }
    let result = json!({
        "description": "The JSON response and status of one operation",
        "type": "object", "required": ["status"], "properties": { "status": { "type": "integer" } },
    });
    let results =
        single_field_object_schema("results", &json!({ "type": "array", "items": result }));
    api.add_operation(
        "post",
        "/kv/_batch",
        "batch",
        "Runs up to 1,000 independent reads and writes, which share network messages and disk \
         syncs. A key that is written may occur only once",
    )
    .request_body::<BatchBody>()
    .with_response(
        200,
        "The results, in the order of the operations",
        JSON_CONTENT_TYPE,
        results,
    );
}

fn add_paged_operations(api: &mut ApiBuilder) {
    api.add_operation("get", "/kv/{bucket}", "keys", "Lists keys")
        .query_params::<KeysQuery>()
        .json_response::<KeysPage<'_>>(200, "A page");
    api.add_operation("get", "/items/{bucket}/{key}", "items", "Reads a range of a collection")
        .query_params::<Parameters>()
        .header_param("If-None-Match", "The `ETag` of an earlier response")
        .json_response::<PageView<'_>>(200, "A page")
        .empty_response(304, "Nothing has changed");
    api.add_operation("get", "/index/{bucket}/{index}", "find", "Finds keys in an index")
        .query_params::<Parameters>()
        .remove_query_params(&["wait"])
        .json_response::<PageView<'_>>(200, "A page");
    api.add_operation("get", "/feed/{bucket}", "feed", "Follows the changes of a bucket")
        .query_params::<FeedParameters>()
        .json_response::<FeedView<'_>>(200, "A page")
        .with_response(
            200,
            "A page, or a stream if `Accept` asks for one",
            EVENT_STREAM_CONTENT_TYPE,
            json!({}),
        )
        .error_responses(&[410]);
}

fn add_bucket_operations(api: &mut ApiBuilder) {
    const BUCKET_PATH: &str = "/v1/buckets/{bucket}";
    const INDEX_PATH: &str = "/v1/buckets/{bucket}/indexes/{index}";
    api.add_operation("get", "/v1/buckets", "buckets", "Lists the buckets")
        .json_response::<BucketsView<'_>>(200, "All buckets");
    api.add_operation("get", BUCKET_PATH, "bucket", "Shows a bucket")
        .json_response::<BucketView<'_>>(200, "Its settings");
    api.add_operation(
        "get",
        "/v1/buckets/{bucket}/size",
        "bucket_size",
        "Counts or estimates what a bucket holds",
    )
    .json_response::<SizeView>(200, "Its keys, items and bytes");
    api.add_operation(
        "put",
        BUCKET_PATH,
        "put_bucket",
        "Creates a bucket, or changes its settings (role `admin`)",
    )
    .request_body::<BucketOptions>()
    .json_response::<BucketView<'_>>(200, "The bucket already existed")
    .json_response::<BucketView<'_>>(201, "The bucket was created")
    .error_responses(&[409]);
    api.add_operation(
        "delete",
        BUCKET_PATH,
        "drop_bucket",
        "Drops a bucket and all its keys (role `admin`)",
    )
    .empty_response(204, "The bucket was dropped")
    .error_responses(&[409]);
    api.add_operation("put", INDEX_PATH, "put_index", "Creates an index (role `admin`)")
        .request_body::<IndexBody>()
        .json_response::<BucketView<'_>>(200, "An identical index already existed")
        .json_response::<BucketView<'_>>(201, "The index build has started")
        .error_responses(&[409]);
    api.add_operation("delete", INDEX_PATH, "drop_index", "Drops an index (role `admin`)")
        .empty_response(204, "The index was dropped")
        .error_responses(&[409]);
}

fn add_top_and_slow_operations(api: &mut ApiBuilder) {
    let summary = "Shows the busiest keys, buckets and users (role `admin`)";
    api.add_operation("get", "/v1/top", "top", summary)
        .json_response::<TopView<'_>>(200, "As `quorate top --once`");
    let summary = "Lists slow and failed requests (role `admin`)";
    api.add_operation("get", "/v1/slow", "slow", summary)
        .query_params::<SlowQuery>()
        .json_response::<SlowView<'_>>(200, "As `quorate slow`");
}

fn add_cluster_operations(api: &mut ApiBuilder) {
    api.add_operation("get", "/v1/status", "status", "Shows the nodes")
        .json_response::<StatusBody<'_>>(200, "The same data as `quorate cluster status`");
    api.add_operation("get", "/v1/nodes", "nodes", "Lists the HTTP addresses of the nodes")
        .json_response::<NodesBody>(200, "The members of the ring, in all sites");
    api.add_operation("get", "/v1/load", "load", "Shows the load of the cluster")
        .json_response::<LoadView>(200, "The last five minutes");
    api.add_operation("get", "/v1/ring", "ring", "Shows the ring")
        .json_response::<RingBody<'_>>(200, "The same data as `quorate ring show`");
    api.add_operation("get", "/v1/plan", "plan", "Shows the staged ring change")
        .json_response::<PlanView<'_>>(200, "The same data as `quorate ring plan`")
        .error_responses(&[409]);
    api.add_operation("get", "/v1/transfers", "transfers", "Shows the change in progress")
        .json_response::<TransfersBody<'_>>(200, "The same data as `quorate ring transfers`");
    api.add_operation(
        "get",
        "/v1/repair",
        "repair",
        "Shows hinted handoff and anti-entropy status",
    )
    .json_response::<SyncView<'_>>(200, "Whether all replicas are equal at this moment");
    api.add_operation(
        "get",
        "/v1/explain/{bucket}/{key}",
        "explain",
        "Shows what each replica of a key holds",
    )
    .query_params::<ExplainQuery>()
    .json_response::<ExplainView<'_>>(200, "As `quorate explain`");
    let events = single_field_object_schema(
        "events",
        &json!({ "type": "array", "items": { "type": "object" } }),
    );
    api.add_operation("get", "/v1/events", "events", "Lists the latest events").with_response(
        200,
        "The events, oldest first",
        JSON_CONTENT_TYPE,
        events,
    );
    api.add_operation("get", "/events", "event_stream", "Streams the events").with_response(
        200,
        "Server-sent events. One of the kind `resync` says that events after `Last-Event-ID` may be missing",
        EVENT_STREAM_CONTENT_TYPE,
        json!({}),
    );
    for (path, id, summary, kind) in [
        ("/health/live", "live", "The process is running", TEXT_CONTENT_TYPE),
        (
            "/health/ready",
            "ready",
            "The node is ready; with `?admitted`, it is also staged or in the ring, and is not rebuilding",
            TEXT_CONTENT_TYPE,
        ),
        (
            "/health/quorum",
            "quorum",
            "The node is ready and can reach a majority",
            TEXT_CONTENT_TYPE,
        ),
        ("/metrics", "metrics", "The metrics, for Prometheus", METRICS_CONTENT_TYPE),
        ("/openapi.json", "openapi", "This document", JSON_CONTENT_TYPE),
    ] {
        let open = api.add_operation("get", path, id, summary);
        open.json["security"] = json!([]);
        open.json["responses"] = json!({});
        let open = open.with_response(200, summary, kind, json!({})).error_responses(&[400]);
        if matches!(id, "ready" | "quorum") {
            open.with_response(503, "It does not", TEXT_CONTENT_TYPE, json!({}));
        }
    }
}

/// Accumulates the document's paths and the schemas of their responses.
struct ApiBuilder {
    paths: Map<String, Value>,
    response_schemas: SchemaGenerator,
}

/// Builds the description of one HTTP method on one path.
struct OperationBuilder<'a> {
    json: &'a mut Value,
    response_schemas: &'a mut SchemaGenerator,
    /// The status of the response that was described last.
    last_status: u16,
}

impl ApiBuilder {
    fn add_operation(
        &mut self,
        method: &str,
        path: &str,
        id: &str,
        summary: &str,
    ) -> OperationBuilder<'_> {
        let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let text = json!({ "type": "string", "minLength": 1 });
        let parameters: Vec<_> = names
            .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": text }))
            .collect();
        let json = &mut self.paths.entry(path).or_insert(Value::Null)[method];
        *json = json!({ "operationId": id, "summary": summary, "parameters": parameters });
        let operation =
            OperationBuilder { json, response_schemas: &mut self.response_schemas, last_status: 0 };
        operation.error_responses(&[400, 401, 403, 404, 421, 503])
    }
}

impl OperationBuilder<'_> {
    fn add_parameter(&mut self, parameter: Value) {
        if let Some(all) = self.json["parameters"].as_array_mut() {
            all.push(parameter);
        }
    }

    /// Adds each field of `T` as a query parameter.
    fn query_params<T: JsonSchema>(mut self) -> Self {
        for (name, schema) in inline_schema::<T>()["properties"].as_object().into_iter().flatten() {
            // Drop nulls, which a URL cannot express, and serde defaults, which are not the effective ones.
            let mut schema = schema.get("anyOf").map_or(schema, |any| &any[0]).clone();
            if schema["type"].is_array() {
                schema["type"] = schema["type"][0].clone();
            }
            if let Some(fields) = schema.as_object_mut() {
                fields.retain(|field, value| field != "default" && !value.is_null());
            }
            if let Some(variants) = schema.get_mut("enum").and_then(Value::as_array_mut) {
                variants.retain(|word| !word.is_null());
            }
            self.add_parameter(json!({ "name": name, "in": "query", "schema": schema }));
        }
        // This document describes the key as a path parameter only.
        self.remove_query_params(&["key"])
    }

    /// Removes the query parameters that this operation rejects.
    fn remove_query_params(self, names: &[&str]) -> Self {
        if let Some(all) = self.json["parameters"].as_array_mut() {
            all.retain(|parameter| {
                parameter["in"] != "query" || names.iter().all(|name| parameter["name"] != *name)
            });
        }
        self
    }

    fn header_param(mut self, name: &str, description: &str) -> Self {
        let schema = json!({ "type": "string" });
        self.add_parameter(
            json!({ "name": name, "in": "header", "description": description, "schema": schema }),
        );
        self
    }

    fn request_body<T: JsonSchema>(self) -> Self {
        self.json["requestBody"] =
            json!({ "content": { JSON_CONTENT_TYPE: { "schema": inline_schema::<T>() } } });
        self.error_responses(&[408, 413, 415])
    }

    fn empty_response(mut self, status: u16, description: &str) -> Self {
        self.json["responses"][status.to_string()]["description"] = description.into();
        self.last_status = status;
        self
    }

    fn with_response(self, status: u16, description: &str, kind: &str, schema: Value) -> Self {
        self.json["responses"][status.to_string()]["content"][kind]["schema"] = schema;
        self.empty_response(status, description)
    }

    fn json_response<T: JsonSchema>(self, status: u16, description: &str) -> Self {
        let schema = self.response_schemas.subschema_for::<T>();
        self.with_response(status, description, JSON_CONTENT_TYPE, schema.into())
    }

    /// Adds the context, sibling and version headers to the response that was described last.
    fn with_context_headers(self) -> Self {
        let header =
            |description, kind| json!({ "description": description, "schema": { "type": kind } });
        self.json["responses"][self.last_status.to_string()]["headers"] = json!({
            "X-Quorate-Context": header("Causal context for the next write to this key", "string"),
            "ETag": header("The context, in quotes", "string"),
            "X-Quorate-Siblings": header("The number of values", "integer"),
            "X-Quorate-Conflicts": header("The number of fields with conflicts, if any", "integer"),
            "X-Quorate-Version": header("The version of a strong key", "integer"),
        });
        self
    }

    fn error_responses(self, statuses: &[u16]) -> Self {
        statuses.iter().fold(self, |operation, &status| {
            let description = match status {
                400 => "The request is invalid",
                401 => "The token is missing or invalid",
                403 => "The role or the host name is not permitted",
                404 => "The key, the bucket or the index does not exist",
                408 => "Timed out receiving the request body",
                409 => "The request conflicts with the present state",
                410 => "The consumer must discard its cursor and restart the feed",
                412 => "The condition does not hold",
                413 => "The body is too large",
                415 => {
                    "The body lacks the type in `Accept-Patch`, or the coding in `Accept-Encoding`"
                }
                421 => "The node is not in the site that `X-Quorate-Site` names",
                _ => "Too few replicas responded, or the node is overloaded",
            };
            operation.with_response(status, description, JSON_CONTENT_TYPE, error_schema())
        })
    }
}

/// Returns the schema of a request type, with all references inlined.
fn inline_schema<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    settings.into_generator().into_root_schema_for::<T>().into()
}

fn single_field_object_schema(field: &str, schema: &Value) -> Value {
    json!({ "type": "object", "required": [field], "properties": { field: schema } })
}

fn error_schema() -> Value {
    json!({ "$ref": "#/components/schemas/Error" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openapi_document_describes_every_route() {
        let document = build_document();
        let source = include_str!("../http.rs");
        let paths = document["paths"].as_object().unwrap();
        let routes = source.split(".route(").skip(1);
        let routes: Vec<_> = routes.filter_map(|rest| rest.split('"').nth(1)).collect();
        assert!(routes.len() > 15, "{routes:?}");
        for route in routes {
            let matches = |path: &String| match route.strip_suffix("{*path}") {
                Some(prefix) => path.starts_with(prefix),
                None => path == route,
            };
            assert!(paths.keys().any(matches), "{route}");
        }
    }
}
