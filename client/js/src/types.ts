// Options and results. All durations are in milliseconds.

import type { Json } from "./json.js";

/** A key, sort key or value. Text is sent as UTF-8. */
export type Bytes = string | Uint8Array;

/** A time to live in milliseconds, above 0, or "never" for no expiry. */
export type Ttl = number | "never";

export interface ClientOptions {
  /** A bearer token, from `quorate tls token`. */
  token: string;
  /** The certificate of the cluster's CA, as PEM. It replaces the system's trusted CAs. */
  ca?: Bytes;
  /**
   * Whether `http://` may reach other machines than `localhost` and loopback addresses. It sends the token
   * unencrypted, so set it only if a service mesh or a tunnel protects the traffic. Defaults to false.
   */
  plaintext?: boolean;
  /**
   * The milliseconds that a call, or a page of a listing, may take, including retries and queueing. Each
   * attempt gets a share. The default is 10 seconds, not counting time in a queue that is advancing; waits
   * and feeds then survive a one-minute outage. Time in which the event loop is blocked never counts.
   */
  timeout?: number;
  /**
   * The limit on requests in flight: by default 32, or 4 in a browser. Excludes waits, feeds and held locks.
   */
  maxConnections?: number;
  /** Restricts the client to this site. Defaults to the site of the addresses, which must all be in one. */
  site?: string;
  /** Whether to fail over to the site's other nodes. Defaults to true, unless an address has a path. */
  discover?: boolean;
  /** Whether to try the addresses in random order, which spreads clients over nodes. Defaults to true. */
  shuffle?: boolean;
  /** A custom `fetch` for all requests, such as for a proxy or tracing. Cannot be combined with `ca`. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface CallOptions {
  /** Replaces the client's timeout. Time spent waiting for a change does not count. */
  timeout?: number;
  /** Aborts the call with the signal's reason, or with `UnknownOutcomeError` if a write was in flight. */
  signal?: AbortSignal;
}

export interface KeyOptions extends CallOptions {
  /** The sort key of an item. A sorted bucket requires it. */
  sort?: Bytes;
  /** The number of sites that must reach the quorum. */
  sites?: number | "all";
}

export interface GetOptions extends KeyOptions {
  /** How many replicas must respond. */
  r?: number;
  /** How many of the responding replicas must be primaries. */
  pr?: number;
}

export interface WriteOptions extends KeyOptions {
  /** How many nodes must have the write on disk. */
  w?: number;
  /** How many of the acknowledging nodes must be primaries. */
  pw?: number;
  /** Whether hints count towards `w`. */
  sloppy?: boolean;
  /** The `opId` of an `UnknownOutcomeError`, to retry that write. All other arguments must be unchanged. */
  opId?: string;
}

/** The context or condition of a write. Conditions are exact on a healthy cluster, and for strong keys. */
export interface Conditions {
  /**
   * The context from an earlier read or write. The write replaces the values that it covers, and no others.
   * In mode strong, it is a condition, and an empty one requires a missing key. In lww, it protects nothing.
   */
  context?: string;
  /** As `context`, but fails with `ConflictError` if the key has changed since. */
  ifMatch?: string;
  /** Fails if the key has a value. */
  ifAbsent?: boolean;
  /** Fails if the key has no value. Unlike the other conditions, it can be combined with `context`. */
  ifExists?: boolean;
  /** Fails if a strong key has another version; 0 means no value. */
  ifVersion?: number;
}

export interface Expiry {
  /** Defaults to the bucket's TTL. */
  ttl?: Ttl;
}

export interface PutOptions extends WriteOptions, Conditions, Expiry {
  /** The media type, which is kept with the value. */
  contentType?: string;
}

/** A merge patch (RFC 7396): a plain object of `Json` values, or its text. `null` removes a field. */
export type Patch = object | Bytes;
export interface PatchOptions extends Omit<PutOptions, "contentType"> {
  /** With `context` or `ifMatch`, a document's `conflicts` remain. This ends those of the patch's fields. */
  resolve?: boolean;
}
export type EditOptions = Omit<UpdateOptions, "contentType">;

export type DeleteOptions = WriteOptions & Pick<GetOptions, "r"> & Omit<Conditions, "ifAbsent">;

export type UpdateOptions = GetOptions & Omit<PutOptions, keyof Conditions | "opId">;

export type ChangeOptions = WriteOptions & Expiry & Pick<Conditions, "ifExists">;
export type AddOptions = Omit<ChangeOptions, "sort" | "ifExists">;
export type RemoveOptions = Omit<DeleteOptions, "sort">;

/** A key in a multi-key call, with the sort key if it names an item. */
export interface GetEntry {
  key: Bytes;
  sort?: Bytes;
}

export interface PutEntry extends GetEntry, Conditions, Pick<PutOptions, "ttl" | "contentType" | "opId"> {
  value: Bytes;
}

export type PatchEntry = Omit<PutEntry, "value" | "contentType"> & { value: Patch; resolve?: boolean };
export type DeleteEntry = GetEntry & Omit<Conditions, "ifAbsent"> & Pick<WriteOptions, "opId">;

export type GetManyOptions = Omit<GetOptions, "sort">;
/** `ttl` and `contentType` are defaults, which each entry may override. */
export type PutManyOptions = Omit<PutOptions, keyof Conditions | "sort" | "opId">;
export type PatchManyOptions = Omit<PutManyOptions, "contentType">;
export type DeleteManyOptions = Omit<DeleteOptions, keyof DeleteEntry>;

export interface WaitOptions extends GetOptions {
  /** The context of an earlier response. Without it, the wait ends when the key has a value. */
  unless?: string;
}

export interface ListOptions extends CallOptions {
  prefix?: Bytes;
  /** The maximum number of results. Unlimited by default. */
  limit?: number;
  /** The cursor of an earlier page. */
  cursor?: string;
}

export interface RangeOptions extends ListOptions {
  /** The lower bound, which is included. */
  from?: Bytes;
  /** The upper bound, which is excluded. */
  to?: Bytes;
  reverse?: boolean;
  /** How many replicas must respond. */
  r?: number;
}

export interface WaitItemsOptions extends RangeOptions {
  /** The `tag` of an earlier page. */
  unless?: string;
}

/** Give `eq`, or a range, or `skipped`. The whole index is `{ from: "" }`. */
export interface FindOptions extends Omit<RangeOptions, "prefix" | "from" | "to"> {
  /** The exact term. Give a number with more than 15 digits as a bigint or a string. */
  eq?: Bytes | number | bigint;
  prefix?: Bytes;
  from?: Bytes | number | bigint;
  to?: Bytes | number | bigint;
  /** Finds the keys whose value is not JSON, or whose field has the wrong type. */
  skipped?: boolean;
}

export interface FeedOptions extends CallOptions {
  /** The saved cursor of the last page that was applied. */
  cursor?: string;
  /** Skips the initial snapshot, and starts when the first page is read. Ignored with a cursor. */
  fromNow?: boolean;
  /** Ends after the first page that is `current`. */
  untilCurrent?: boolean;
  /** Follows only a part of the keys, from `"1/4"` to `"4/4"` for example. */
  part?: `${number}/${number}`;
  /** The maximum number of changes per page: 100 by default, at most 1,000. */
  limit?: number;
}

export interface LockOptions extends CallOptions {
  /** The milliseconds until a dead holder's lock expires: 1 second to 1 day, by default 10 seconds. */
  lease?: number;
  /** The key's value while the lock is held, so that a get shows who has it. */
  holder?: Bytes;
  /** The milliseconds to wait for a held lock before throwing `ConflictError`. Unlimited by default. */
  wait?: number;
}

export interface Sibling {
  value: Buffer;
  contentType: string | undefined;
  writtenAt: Date;
  expiresAt: Date | undefined;
  /** True in mode `document`, where the value is merged from many writes. */
  isDocument: boolean;
}

/** The state of a key. */
export interface Got {
  /** Empty if the key is missing or deleted; several values, oldest first, after concurrent writes. */
  values: Buffer[];
  /** The same values with their metadata. */
  siblings: Sibling[];
  /** Send it with the next write of the key, to replace these values. Empty if nothing was there. */
  context: string;
  /** The version of a strong key. */
  version: number | undefined;
  /**
   * For a document: each field's concurrent values besides the one shown, as in `{ "/city": ["Bergen"] }`.
   */
  conflicts: Record<string, Json[]>;
  /** How many more fields have conflicts. To see them, resolve those in `conflicts` and read again. */
  omittedConflicts: number;
}

export interface Name {
  key: Buffer;
  /** Empty, unless the bucket is sorted. */
  sort: Buffer;
}

/** An item of a collection, a hit in an index, or a change in a feed. */
export interface Item extends Name, Got {}

export interface Written {
  /** The context for the key's next write. It covers no value that the writer has not seen. */
  context: string;
  /** Sibling values from concurrent writers. For a document, the merged document. */
  others: Buffer[];
  /** True if `others` is empty only because the values did not fit into the response. */
  valuesOmitted: boolean;
  /** The new version of a strong key. */
  version: number | undefined;
  /** The nodes that had the write on disk before the response. */
  durableOn: string[];
  opId: string;
}

/** A page of a feed. Handle its fields in this order. */
export interface FeedPage {
  /** The feed begins, or had to resync. First discard your saved cursor, then mark your rows as old. */
  snapshotBegins: boolean;
  /** Changed keys with their current values; no values means deleted. A change may be delivered twice. */
  changes: Item[];
  /** If true, delete the rows that are still marked as old. */
  snapshotEnds: boolean;
  /** The position to resume from. Save it after applying the page. */
  cursor: string;
  /** True if the feed has delivered every write that a majority acknowledged before the request. */
  current: boolean;
  /** The nodes that did not respond. */
  silent: string[];
}

export interface BucketSettings {
  /** Fixed when the bucket is created. */
  mode?: "siblings" | "document" | "lww" | "counter" | "strong";
  /** Whether keys are collections. Fixed when the bucket is created. */
  sorted?: boolean;
  /** The default time to live. */
  ttl?: Ttl;
  /** How long the feed retains changes, in milliseconds; 0 disables the feed. */
  feed?: number;
  /** Changing `placement` or `n` requires a ring change. */
  placement?: string;
  n?: number;
  r?: number;
  w?: number;
  pr?: number;
  pw?: number;
  sloppy?: boolean;
  valueBytesMax?: number;
  siblingsWarn?: number;
  siblingsMax?: number;
}

export interface IndexSettings {
  /** The field, as a JSON pointer such as `/email`. */
  pointer: string;
  kind?: "text" | "number";
}

export interface Bucket extends BucketSettings {
  name: string;
  /** The default time to live in milliseconds; 0 if there is none. */
  ttl?: number;
}
