//! The wire protocol between clients and nodes: requests, responses and their encoding.
//!
//! Each QUIC stream (RFC 9000) carries a sequence of frames. A frame has a fixed binary header
//! ([`frame`]) and a `MessagePack` body with named fields. In the header, a numeric `kind` identifies
//! the type of the body, and an `id` matches a response to its request. Reads and writes follow the
//! interface in section 4.1 of the Dynamo paper (2007): a get returns an opaque context, which the next
//! put passes back.
//!
//! This crate does no IO. Applications normally use it through `quorate-client`.
//!
//! # Example
//!
//! ```
//! use bytes::BytesMut;
//! use quorate_wire::{FrameReader, GetRequest, Request};
//!
//! let request = Request::Get(GetRequest {
//!     bucket: "carts".into(),
//!     key: "anna".into(),
//!     timeout_ms: 5_000,
//!     ..GetRequest::default()
//! });
//! let mut stream = BytesMut::new();
//! request.append_to(&mut stream, 1)?;
//!
//! let mut reader = FrameReader::new();
//! reader.push_bytes(stream.freeze());
//! let frame = reader.next_frame()?.expect("the frame is complete");
//! assert_eq!(Request::decode(frame.kind, &frame.body)?, request);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod access;
pub mod bucket;
pub mod bulk_load;
pub mod by_node;
mod capped_list;
pub mod codec;
mod content_type;
mod convergence;
pub mod error;
mod error_cause;
pub mod feed;
pub mod frame;
mod health;
pub mod hello;
mod job_progress;
pub mod maintenance;
pub mod op_id;
pub mod query;
pub mod record_name;
pub mod request;
pub mod resource_limit;
pub mod response;
mod restore;
pub mod ring;
pub mod session;
mod sites;
mod string_enum;
pub mod trace;
pub mod traffic_reports;
pub mod upgrade;
pub mod value_version;
mod write_batch;

pub use access::{
    AccessChange, AccessReply, AccessRequest, AccessRules, BadCredentialId, CredentialId,
    CredentialUse, Grant, Subject,
};
pub use bucket::{
    BucketChange, BucketInfo, BucketOptions, BucketPlacement, BucketRequest, IndexInfo, Mode,
    TermKind, VersionBound,
};
pub use capped_list::CappedList;
pub use codec::{CheckedBody, DecodeError, decode_body, encode_body};
pub use content_type::{BadContentType, ContentType};
pub use convergence::ConvergenceTracker;
pub use error::{ErrorBody, ErrorCode};
pub use error_cause::{Cause, ConnectCause};
pub use feed::{FeedPart, FeedReply, FeedRequest};
pub use frame::{EncodeError, Frame, FrameError, FrameReader};
pub use health::{ConditionKind, NodeCondition};
pub use hello::{Hello, HelloError, HelloReply, PeerHello};
pub use job_progress::{JobKind, JobProgress, NodeJob};
pub use maintenance::*;
pub use op_id::{OpIdAllocator, OpIdParts};
pub use query::{QueryItem, QueryRange, QueryReply, QueryRequest, QuerySource};
pub use record_name::Name;
pub use request::{
    Condition, Coverage, ExplainRequest, GetRequest, KeysRequest, Request, UpdateKind, WaitRequest,
    WatchedRead, WithTimeout, WriteBasis, WriteGuard, WriteRequest,
};
pub use resource_limit::Limit;
pub use response::{
    AgreementReport, ClusterStatus, CopyState, Explanation, GcBlocker, GetReply, HintReport,
    IndexBuild, KeyItem, KeysReply, NodeState, NodeStatus, ReplicaReport, Response, RingReply,
    RoundReport, SiteLag, UnderReplicated, WriteReply,
};
pub use restore::{Restore, RestoredSibling};
pub use ring::{PlanMove, PlanNode, RingPlan, RingRequest, RingStatus, StagedChange, TransferRow};
pub use session::{KeyContexts, SessionToken};
pub use sites::{BadSites, Sites};
pub use string_enum::UnknownWord;
pub use trace::TraceParent;
pub use traffic_reports::{BusyKey, BusyName, LargeKey, SlowReport, SlowRequest, TopReport};
pub use value_version::{Conflicts, Version};
pub use write_batch::{BATCH_WRITES_MAX, BatchWriteOutcome, WriteBatchReply, WriteBatchRequest};
