// Encodes operations as HTTP requests: one per request, or many in a `/kv/_batch` request.

import { bytes, toBase64 } from "./bytes.js";
import type { NodeResponse, Call, Operation } from "./operation.js";
import { type Failure, classifyError, classifyReply } from "./retry.js";
import { type HttpRequest, LARGE_MESSAGE_BYTES, type Reply } from "./transport.js";
import type { Bytes } from "./types.js";
import { duration, parse, queryString } from "./wire.js";

export interface EncodedRequest {
  request: HttpRequest;
  /** Returns a result for each operation. */
  decode(reply: Reply): (NodeResponse | Failure)[];
}

/** Small enough for a busy node to finish a batch within one attempt's timeout. */
const BATCH_OPERATIONS = 128;
/** Half of nginx's default limit on a request body. */
const BATCH_BYTES_MAX = 512 << 10;
/** An upper bound on the JSON size of one operation's field names, numbers and id. */
const OVERHEAD_BYTES = 400;

/** Splits calls into batches, whose size starts small and follows the speed of the link. */
export class Batcher {
  /** How many bytes of its batches a call may have in flight. */
  window = LARGE_MESSAGE_BYTES;

  /** A large value gets its own request, which avoids base64. */
  *split(calls: Call[]): Generator<{ batch: Call[]; bytes: number }> {
    let batch: Call[] = [];
    let bytes = 0;
    for (const call of calls) {
      const parts = [call.body, call.query?.key, call.query?.sort, ...Object.values(call.headers ?? {})];
      const size = (parts as Bytes[]).reduce(
        (sum, part) => sum + ((part?.length ?? 0) * 4) / 3,
        OVERHEAD_BYTES,
      );
      const bytesMax = Math.min(this.window, BATCH_BYTES_MAX);
      if (batch.length > 0 && (bytes + size > bytesMax || batch.length === BATCH_OPERATIONS)) {
        yield { batch, bytes };
        batch = [];
        bytes = 0;
      }
      batch.push(call);
      bytes += size;
    }
    if (batch.length > 0) yield { batch, bytes };
  }

  /** Aims at half of an attempt's share of the timeout. A small batch says nothing about the link. */
  adapt(bytes: number, ms: number, timeout: number): void {
    if (bytes <= LARGE_MESSAGE_BYTES / 2) return;
    this.window = Math.max((bytes * timeout) / 6 / Math.max(ms, 1), LARGE_MESSAGE_BYTES);
  }
}

export function encodeSingle({ call, opId, ttl, retryFlag }: Operation, timeout: number): EncodedRequest {
  const search = queryString({
    ...call.query,
    ttl: duration(ttl) ?? call.query?.ttl,
    timeout: call.path.startsWith("/v1/") ? undefined : duration(timeout),
    retry: retryFlag,
  });
  const headers: Record<string, string> = {};
  for (const [name, value] of Object.entries({ ...call.headers, "x-quorate-op-id": opId })) {
    if (value !== undefined) headers[name] = value;
  }
  const decode = (reply: Reply) => {
    const { status, text, header } = reply;
    const json = parse(text);
    if (!isExpectedResponse(call, status, json)) return [classifyReply(reply)];
    // Strip the weak marker that a proxy adds to the ETag when it compresses a response.
    const etag = header("etag")?.replace(/^W\//, "");
    return [{ json, etag, resent: header("x-quorate-resent") !== undefined }];
  };
  return { request: { method: call.method, url: call.path + search, headers, body: call.body }, decode };
}

export function encodeBatch(operations: Operation[], timeout: number): EncodedRequest {
  const body = bytes(JSON.stringify({ timeout: duration(timeout), operations: operations.map(batchJson) }));
  const decode = (reply: Reply) => {
    const results = parse(reply.text)?.results;
    if (reply.status !== 200 || results?.length !== operations.length) {
      return new Array<Failure>(operations.length).fill(classifyReply(reply));
    }
    return operations.map(({ call }, at) => {
      const json = results[at];
      if (isExpectedResponse(call, json?.status, json)) return { json, resent: json.resent === true };
      return classifyError(json?.error) ?? classifyReply(reply);
    });
  };
  const headers = { "content-type": "application/json" };
  return { request: { method: "POST", url: "/kv/_batch", headers, body }, decode };
}

/** Derives a batch entry from the single request, so that both encodings are equivalent. */
function batchJson({ call, opId, retryFlag }: Operation): object {
  const { method, path, query: { key, sort, ...parameters } = {}, headers = {}, body } = call;
  return {
    ...parameters,
    op: method === "GET" ? "get" : (parameters.op ?? "put"),
    bucket: path.slice("/kv/".length),
    key_base64: toBase64(key as Bytes),
    sort_base64: sort && toBase64(sort as Bytes),
    value_base64: body && toBase64(body),
    content_type: headers["content-type"],
    context: headers["x-quorate-context"],
    if_match: headers["if-match"]?.slice(1, -1) || undefined,
    if_exists: headers["if-match"] === "*" || undefined,
    if_absent: headers["if-none-match"] && true,
    op_id: opId,
    retry: retryFlag,
  };
}

function isExpectedResponse(call: Call, status: number, json: Record<string, unknown> | undefined): boolean {
  if (call.expect === undefined) return status === 204;
  if (status === 304) return call.waitMs !== undefined;
  return (status <= 300 || (status === 404 && json?.found === false)) && json?.[call.expect] !== undefined;
}
