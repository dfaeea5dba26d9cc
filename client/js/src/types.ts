// Options and results. All durations are in milliseconds.

import type { Json } from "./json.js";

/** A key, sort key or value. Text is sent as UTF-8. */
export type Bytes = string | Uint8Array;

export interface ClientOptions {
  /** A bearer token, from `quorate tls token`. */
  token: string;
  /** The certificate of the cluster's CA, as PEM. Only it is trusted then. */
  ca?: Bytes;
  /**
   * How long a call, or a page of a listing, may take with its retries and its time in the queue. A silent
   * node gets a part of that. By default it is 10 seconds, in which a queue that moves does not count; and
   * waits and feeds outlast an outage of a minute. Time in which the event loop is blocked never counts.
   */
  timeout?: number;
  /** The most requests in flight: 32, in a browser 4. Waits, feeds and held locks do not count. */
  maxConnections?: number;
  /** The only site whose nodes are used. By default it is that of the addresses, which must agree. */
  site?: string;
  /** Whether the site's other nodes serve when the given ones fail; true, unless an address has a path. */
  discover?: boolean;
  /** Whether the addresses are tried in a random order, which spreads many clients; true. */
  shuffle?: boolean;
  /** Sends the requests instead, for a proxy or for tracing. It cannot be combined with `ca`. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface CallOptions {
  /** Replaces the client's timeout. Time spent waiting for a change does not count. */
  timeout?: number;
  /** Ends the call with the signal's reason; or with `UnknownOutcomeError`, if a write was under way. */
  signal?: AbortSignal;
}

export interface KeyOptions extends CallOptions {
  /** The sort key of an item, in a sorted bucket. */
  sort?: Bytes;
  /** In how many sites the quorum must be met. */
  sites?: number | "all";
}

export interface GetOptions extends KeyOptions {
  /** How many replicas must answer. */
  r?: number;
  /** How many of them must be primaries. */
  pr?: number;
}

export interface WriteOptions extends KeyOptions {
  /** How many nodes must have the write on disk. */
  w?: number;
  /** How many of them must be primaries. */
  pw?: number;
  /** Whether hints count towards `w`. */
  sloppy?: boolean;
  /** The `opId` of an `UnknownOutcomeError`, to repeat that write. All else must be the same. */
  opId?: string;
}

/** What a write replaces, or requires. Conditions are exact only in strong buckets. */
export interface Conditions {
  /**
   * The context of a read or write. The write replaces the values that it has seen, and keeps others.
   * In mode strong, it is a condition, and an empty one requires a missing key. In lww, it protects nothing.
   */
  context?: string;
  /** As `context`, but fails with `ConflictError` if the key has changed since. */
  ifMatch?: string;
  /** Fails if the key has a value. */
  ifAbsent?: boolean;
  /** Fails if a strong key has another version; 0 means no value. */
  ifVersion?: number;
}

export interface Expiry {
  /** How long the value lives; 0 means for ever. By default, the bucket decides. */
  ttl?: number;
}

export interface PutOptions extends WriteOptions, Conditions, Expiry {
  /** The media type, which is kept with the value. */
  contentType?: string;
}

/** A merge patch (RFC 7396): a plain object of `Json` values, or its text. `null` removes a field. */
export type Patch = object | Bytes;
export type PatchOptions = Omit<PutOptions, "contentType">;
export type EditOptions = Omit<UpdateOptions, "contentType">;

export type DeleteOptions = WriteOptions & Pick<GetOptions, "r"> & Omit<Conditions, "ifAbsent">;

export type UpdateOptions = GetOptions & Omit<PutOptions, keyof Conditions | "opId">;

export type ChangeOptions = WriteOptions & Expiry;
export type AddOptions = Omit<ChangeOptions, "sort">;
export type RemoveOptions = Omit<DeleteOptions, "sort">;

/** One of many keys, or an item of it. */
export interface GetEntry {
  key: Bytes;
  sort?: Bytes;
}

export interface PutEntry extends GetEntry, Conditions, Pick<PutOptions, "ttl" | "contentType" | "opId"> {
  value: Bytes;
}

export type PatchEntry = Omit<PutEntry, "value" | "contentType"> & { value: Patch };
export type DeleteEntry = GetEntry & Pick<DeleteOptions, "context" | "ifMatch" | "ifVersion" | "opId">;

export type GetManyOptions = Omit<GetOptions, "sort">;
/** `ttl` and `contentType` apply to the entries that have none of their own. */
export type PutManyOptions = Omit<PutOptions, keyof Conditions | "sort" | "opId">;
export type PatchManyOptions = Omit<PutManyOptions, "contentType">;
export type DeleteManyOptions = Omit<DeleteOptions, keyof DeleteEntry>;

export interface WaitOptions extends GetOptions {
  /** The context of an earlier answer. Without it, the wait ends when the key has a value. */
  unless?: string;
}

export interface ListOptions extends CallOptions {
  prefix?: Bytes;
  /** The most results to return; by default all. */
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
  /** How many replicas must answer. */
  r?: number;
}

export interface WaitItemsOptions extends RangeOptions {
  /** The `tag` of an earlier page. */
  unless?: string;
}

/** Give `eq`, or a range, or `skipped`. The whole index is `{ from: "" }`. */
export interface FindOptions extends Omit<RangeOptions, "prefix" | "from" | "to"> {
  /** The exact term. Give a number with more than 15 digits as a bigint, because JavaScript rounds it. */
  eq?: Bytes | number | bigint;
  prefix?: Bytes;
  from?: Bytes | number | bigint;
  to?: Bytes | number | bigint;
  /**
   * Finds, instead of a range, the keys that other queries may miss: a value is no JSON or has over 256 KiB,
   * or its field has another type or over 64 elements.
   */
  skipped?: boolean;
}

export interface FeedOptions extends CallOptions {
  /** The saved cursor of the last page that was applied. */
  cursor?: string;
  /** Without a cursor, leaves out the snapshot. *Now* is when the first page is read. */
  fromNow?: boolean;
  /** Ends after the first page that is `current`. */
  untilCurrent?: boolean;
  /** Follows only a part of the keys, from `"1/4"` to `"4/4"` for example. */
  part?: `${number}/${number}`;
  /** The most changes in a page: 100 by default, at most 1,000. */
  limit?: number;
}

export interface LockOptions extends CallOptions {
  /** How long the lock outlasts a holder that has died: 1 second to 1 day, by default 10 seconds. */
  lease?: number;
  /** The key's value while the lock is held, so that a get shows who has it. */
  holder?: Bytes;
  /** How long to wait for another holder, before a `ConflictError`; by default for ever. */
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
  /** None if the key is missing or deleted; several after concurrent writes. */
  values: Buffer[];
  /** The same values, with what is known about them. */
  siblings: Sibling[];
  /** Send it with the next write of the key, to replace these values. Empty if nothing was there. */
  context: string;
  /** The version of a strong key. */
  version: number | undefined;
  /** Of a document: concurrent values that it does not show, as in `{ "/city": ["Bergen"] }`. */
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
  /** For the next write of the key. Empty if there are `others`: it has seen nothing then, so read first. */
  context: string;
  /** The values of other writers that stand beside this write. For a document, the merged one. */
  others: Buffer[];
  /** True if the response had no room for `others`. They and `context` are then empty, so read first. */
  valuesOmitted: boolean;
  /** The new version of a strong key. */
  version: number | undefined;
  /** The nodes that had the write on disk before the answer. */
  durableOn: string[];
  opId: string;
}

/** A page of a feed. Handle its fields in this order. */
export interface FeedPage {
  /** The feed begins, or had to resync. First discard your saved cursor, then mark your rows as old. */
  snapshotBegins: boolean;
  /** Keys with their present values. One without values is deleted. A state may come twice. */
  changes: Item[];
  /** Delete the rows that are still old. */
  snapshotEnds: boolean;
  /** Save it when the page is applied. */
  cursor: string;
  /** The page lacks no write that a majority had acknowledged before the request. */
  current: boolean;
  /** The nodes that did not answer. */
  silent: string[];
}

export interface BucketSettings {
  /** Fixed when the bucket is created. */
  mode?: "siblings" | "document" | "lww" | "counter" | "strong";
  /** Whether keys are collections. Fixed when the bucket is created. */
  sorted?: boolean;
  /** How long values live; 0 means for ever. */
  ttl?: number;
  /** How long a consumer of the feed may be away; 0 means no feed. */
  feed?: number;
  /** This and `n` change only with the ring. */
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
}
