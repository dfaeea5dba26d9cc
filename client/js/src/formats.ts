// The two forms in which operations travel: one in its own request, or many in `/kv/_batch`.

import { bytes, toBase64 } from "./bytes.js";
import type { Answer, Call, Operation } from "./operation.js";
import { type Failure, failureOf, refusal } from "./retry.js";
import type { HttpRequest, Reply } from "./transport.js";
import type { Bytes } from "./types.js";
import { duration, parse, searchOf } from "./wire.js";

export interface Encoded {
  request: HttpRequest;
  /** Returns a result for each operation. */
  decode(reply: Reply): (Answer | Failure)[];
}

/** A batch must be answered within one attempt's time, also by a busy node. */
const BATCH_OPERATIONS = 128;
/** Half of what nginx takes by default. */
const BATCH_BYTES = 512 << 10;
/** More than the names, numbers and the id of one operation take in JSON. */
const OVERHEAD_BYTES = 400;

/** Splits calls into batches. A large value ends up alone, and so travels without base64. */
export function chunks(calls: Call[]): Call[][] {
  const all: Call[][] = [];
  let chunk: Call[] = [];
  let room = 0;
  for (const call of calls) {
    const parts = [call.body, call.query?.key, call.query?.sort, ...Object.values(call.headers ?? {})];
    const size = (parts as Bytes[]).reduce(
      (sum, part) => sum + ((part?.length ?? 0) * 4) / 3,
      OVERHEAD_BYTES,
    );
    if (size > room || chunk.length === BATCH_OPERATIONS) {
      chunk = [];
      all.push(chunk);
      room = BATCH_BYTES;
    }
    chunk.push(call);
    room -= size;
  }
  return all;
}

export function single({ call, opId, ttl, retryMark }: Operation, timeout: number): Encoded {
  const search = searchOf({
    ...call.query,
    ttl: duration(ttl) ?? call.query?.ttl,
    timeout: call.path.startsWith("/v1/") ? undefined : duration(timeout),
    retry: retryMark,
  });
  const headers: Record<string, string> = {};
  for (const [name, value] of Object.entries({ ...call.headers, "x-quorate-op-id": opId })) {
    if (value !== undefined) headers[name] = value;
  }
  const decode = (reply: Reply) => {
    const { status, text, header } = reply;
    const json = parse(text);
    if (!isAnswer(call, status, json)) return [refusal(reply)];
    // A proxy that compresses an answer marks its tag as weak.
    const etag = header("etag")?.replace(/^W\//, "");
    return [{ json, text, etag, resent: header("x-quorate-resent") !== undefined }];
  };
  return { request: { method: call.method, url: call.path + search, headers, body: call.body }, decode };
}

export function batch(operations: Operation[], timeout: number): Encoded {
  const body = bytes(JSON.stringify({ timeout: duration(timeout), operations: operations.map(batchJson) }));
  const decode = (reply: Reply) => {
    const results = parse(reply.text)?.results;
    if (reply.status !== 200 || results?.length !== operations.length) {
      return new Array<Failure>(operations.length).fill(refusal(reply));
    }
    return operations.map(({ call }, at) => {
      const json = results[at];
      if (isAnswer(call, json?.status, json)) return { json, text: "", resent: json.resent === true };
      return failureOf(json?.error) ?? refusal(reply);
    });
  };
  const headers = { "content-type": "application/json" };
  return { request: { method: "POST", url: "/kv/_batch", headers, body }, decode };
}

/** Translates the single request, so that both forms mean the same. */
function batchJson({ call, opId, retryMark }: Operation): object {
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
    if_match: headers["if-match"]?.slice(1, -1),
    if_absent: headers["if-none-match"] && true,
    op_id: opId,
    retry: retryMark,
  };
}

function isAnswer(call: Call, status: number, json: Record<string, unknown> | undefined): boolean {
  if (call.expect === undefined) return status === 204;
  if (status === 304) return call.waits !== undefined;
  return (status <= 300 || (status === 404 && json?.found === false)) && json?.[call.expect] !== undefined;
}
