//! At least one message of each kind, with every shape that its fields can take.

mod anti_entropy;
mod range_read;

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::{MemberState, MemberUpdate, Message as Gossip, MessageKind};
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey,
        change_log::{LogPosition, LoggedChange},
        data_dir_identity::{
            IncarnationHistory,
            member_incarnations::{DataDirAnnouncement, DataDirCheckResult, KnownIncarnation},
        },
        lost_range::LostTokenRange,
        merkle_trie::TokenPrefix,
        scan::{ScanOrder, StoreRange},
    },
    versions::{
        Actor, Dot, HlcTimestamp, VersionVector,
        counter::{CompactedBase, TtlWindowEnd},
        strong::Round,
    },
};
use quorate_ring::{MemberId, NodeUuid, Placement, RingEpoch};
use quorate_wire::{
    CompactionStatus, Condition, ErrorBody, ErrorCode, Limit, NodeStatus, Response, WriteRequest,
};

use crate::message::watermark::WatermarkMessage;
use crate::message::{
    anti_entropy::*,
    change_feed::*,
    config_paxos::{Ballot, Vote},
    fetch_record::*,
    gc::*,
    handoff::*,
    hint::*,
    maintenance::{AskCompaction, AskScrub, DiscardQuarantined, Drain, *},
    range_read::*,
    ring_change::*,
    strong_paxos::*,
    *,
};

const ID: RpcId = RpcId(0x0102);
const KEY: Bytes = Bytes::from_static(b"key");
const VALUE: Bytes = Bytes::from_static(b"value");
const RECORD: Bytes = Bytes::from_static(b"\x00record");

/// Returns all samples, in the order of `golden.txt`.
pub(super) fn samples() -> Vec<Message> {
    let heartbeats = vec![
        Message::Heartbeat { id: ID, addresses: [].into() },
        Message::HeartbeatResponse { id: ID, wall_ms: 7, addresses: [].into() },
    ];
    [
        replication(),
        digest_reads().to_vec(),
        forwarding_and_status(),
        gossip(),
        announcements(),
        heartbeats,
        hint(),
        handoff(),
        anti_entropy::messages(),
        maintenance(),
        ring(),
        gc(),
        strong(),
        deltas_and_cached_reads().to_vec(),
        wide_leaves_and_compaction(),
        range_read::requests(),
        range_read::pages(),
        vec![Message::Redis { note: Bytes::from_static(b"note") }],
        vec![Message::Load(Box::new(ClientTrafficReport {
            second: 1,
            reads: 2,
            read_times: vec![(40, 2)],
            ..Default::default()
        }))],
        [WatermarkMessage::Own(7), WatermarkMessage::Lowest(6)].map(Message::Watermark).to_vec(),
        vec![Message::Replicate {
            id: ID,
            epoch: RingEpoch::FIRST,
            key: key(3),
            record: RECORD,
            gc_epoch: GcEpoch::ZERO,
            overwrite: Some(Overwrite(7)),
        }],
    ]
    .concat()
}

/// Returns the messages for comparing Merkle leaves by subranges, and for counter compaction.
fn wide_leaves_and_compaction() -> Vec<Message> {
    let epoch = RingEpoch::FIRST;
    let walks = [
        TreeMessage::AskSubranges {
            placement: Placement::new(3),
            leaves: vec![4],
            after: None,
            ends: vec![Some(record_key()), None],
        },
        TreeMessage::Subranges { hashes: vec![6] },
    ];
    let base = CompactedBase {
        sums: [(TtlWindowEnd(9), -3)].into(),
        upto_ms: 8,
        ..CompactedBase::default()
    };
    let candidates = vec![Candidate {
        record_key: record_key(),
        digest: 6,
        action: GcAction::CompactCounter(Box::new(base)),
    }];
    let body = GcMessage::Vote { epoch, slot: 1, candidates, is_second_vote: true };
    let walks = walks.map(|body| Message::Tree { id: ID, body });
    walks.into_iter().chain([Message::Gc { id: ID, body }]).collect()
}

fn key(token: u64) -> RecordKey {
    RecordKey::new(token, BucketId(1), KEY)
}

fn update(node: u64, state: MemberState) -> MemberUpdate {
    MemberUpdate {
        node: MemberId::new(node),
        uuid: NodeUuid::new(0xabcd),
        boot: 2,
        incarnation: 5,
        state,
    }
}

fn write() -> WriteRequest {
    WriteRequest {
        bucket: "default".to_owned(),
        key: KEY,
        value: Some(Bytes::from_static(b"value")),
        context: Some(Bytes::from_static(b"context")),
        w: Some(2),
        pw: Some(0),
        sloppy: Some(true),
        op_id: Bytes::from_static(&[7; 16]),
        retry: true,
        issued_ms: 0,
        ttl_ms: Some(60_000),
        condition: Condition::IfMatch,
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }
}

fn digest_reads() -> [Message; 2] {
    let ask = Message::Fetch {
        id: ID,
        epoch: RingEpoch::FIRST,
        request: Fetch { key: key(3), digest_threshold: Some(4_096), cached_hash: None },
    };
    let response = Message::Fetched {
        id: ID,
        reply: FetchReply {
            state: ReplicaKeyState::Present(RECORD),
            suspect: false,
            digest: true,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    };
    [ask, response]
}

fn replication() -> Vec<Message> {
    let verdicts = [
        WriteAck::Durable,
        WriteAck::Stored,
        WriteAck::Overloaded(Limit::StoreQueueBytes),
        WriteAck::Failed("poisoned".to_owned()),
    ];
    let states =
        [ReplicaKeyState::Absent, ReplicaKeyState::Present(RECORD), ReplicaKeyState::Unreadable];
    let mut all = vec![
        Message::Relay(Box::new(RelayedReplicate {
            coordinator: MemberId::new(1),
            forward_to: vec![MemberId::new(2)],
            id: ID,
            epoch: RingEpoch::FIRST,
            key: key(1),
            record: RECORD,
            gc_epoch: GcEpoch::new(7),
            overwrite: None,
        })),
        Message::Replicate {
            id: ID,
            epoch: RingEpoch::FIRST,
            key: key(u64::MAX),
            record: RECORD,
            gc_epoch: GcEpoch::ZERO,
            overwrite: None,
        },
        Message::Fetch {
            id: ID,
            epoch: RingEpoch::FIRST,
            request: Fetch { key: key(3), digest_threshold: None, cached_hash: None },
        },
    ];
    all.extend(verdicts.map(|verdict| Message::Replicated { id: ID, verdict }));
    all.extend(states.map(|state| Message::Fetched {
        id: ID,
        reply: FetchReply {
            suspect: state == ReplicaKeyState::Absent,
            state,
            digest: false,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    }));
    all
}

fn deltas_and_cached_reads() -> [Message; 3] {
    [
        Message::BaseMissing { id: ID, key: key(3) },
        Message::Fetch {
            id: ID,
            epoch: RingEpoch::FIRST,
            request: Fetch {
                key: key(3),
                digest_threshold: None,
                cached_hash: Some(RecordHash(7)),
            },
        },
        Message::Fetched {
            id: ID,
            reply: FetchReply {
                state: ReplicaKeyState::NotModified,
                suspect: false,
                digest: false,
                gc_epoch: GcEpoch::ZERO,
                accepted: false,
            },
        },
    ]
}

fn forwarding_and_status() -> Vec<Message> {
    let error = ErrorBody::new(ErrorCode::Conflict, "no");
    let report = Message::StatusReport {
        id: ID,
        status: Box::new(NodeStatus { name: "n1".to_owned(), weight: 4, ..NodeStatus::default() }),
    };
    vec![
        Message::Forward(Box::new(ForwardRequest {
            id: ID,
            principal: Principal::for_internal_request("ann", Role::Write),
            bucket: BucketId(1),
            time_left: Duration::from_millis(4_999),
            write: write(),
            is_fallback: false,
            gc_epoch: GcEpoch::ZERO,
            trace: None,
        })),
        Message::Forwarded { id: ID, response: Response::Error(error).into() },
        Message::Members { members: Bytes::from_static(b"members") },
        Message::Status { id: ID },
        report,
    ]
}

fn gossip() -> Vec<Message> {
    let message =
        |kind, updates| Message::Gossip(Gossip { kind, me: update(1, MemberState::Up), updates });
    let request = MessageKind::PingRequest { number: 8, target: MemberId::new(2) };
    let page = MessageKind::Push { first: MemberId::new(1), last: MemberId::new(9) };
    vec![
        message(MessageKind::Ping(8), Vec::new()),
        message(MessageKind::Ack(8), vec![update(2, MemberState::Suspect)]),
        message(request, vec![update(3, MemberState::Down)]),
        message(MessageKind::Nack(8), Vec::new()),
        message(page, vec![update(2, MemberState::Up)]),
        message(MessageKind::Pull, vec![update(2, MemberState::Down)]),
    ]
}

fn announcements() -> Vec<Message> {
    let incarnations =
        IncarnationHistory::default().with_next_incarnation(0x11).with_next_incarnation(0x22);
    let uuid = NodeUuid::new(0xabcd);
    let boot = 2;
    let announcement = DataDirAnnouncement { uuid, boot, incarnations };
    let known = KnownIncarnation {
        node: MemberId::new(3),
        uuid: NodeUuid::new(0xef),
        number: 7,
        nonce: 8,
        cloned: true,
    };
    let announce = |abandoned_uuid, peer_incarnations| Message::Announce {
        announcement,
        abandoned_uuid,
        peer_incarnations,
    };
    vec![
        announce(None, Vec::new()),
        announce(Some(NodeUuid::new(1)), vec![known]),
        Message::Announced(DataDirAnnounceResponse {
            uuid,
            number: 2,
            nonce: 0x22,
            verdict: DataDirCheckResult::Rejected,
            epoch: RingEpoch::new(4),
            counts_for_reads: false,
        }),
        Message::Announced(DataDirAnnounceResponse {
            uuid,
            number: 3,
            nonce: 0x33,
            verdict: DataDirCheckResult::Accepted,
            epoch: RingEpoch::new(5),
            counts_for_reads: true,
        }),
    ]
}

pub(super) fn record_key() -> RecordKey {
    RecordKey { token: u64::MAX, bucket: BucketId(1), key: KEY }
}

fn report() -> PeerSyncReport {
    PeerSyncReport {
        peer: MemberId::new(2),
        placement: Placement::new(3),
        root: 4,
        is_initiator: true,
        repair_seq: 5,
        agreed_ms_ago: Some(6),
        behind_keys: 7,
        moved_keys: 8,
        moved_bytes: 9,
        last_error: "t".to_owned(),
    }
}

fn gc() -> Vec<Message> {
    let epoch = RingEpoch::FIRST;
    let record_key =
        RecordKey { token: u64::MAX, bucket: BucketId(1), key: Bytes::from_static(b"key") };
    let candidate =
        |action| Candidate { record_key: record_key.clone(), digest: 1 << 64 | 2, action };
    let slot = 255;
    let gc_epoch = GcEpoch::new(1 << 32);
    let bodies = [
        GcMessage::Vote {
            is_second_vote: false,
            epoch,
            slot,
            candidates: vec![candidate(GcAction::Purge), candidate(GcAction::PruneVector)],
        },
        GcMessage::Voted { readiness: GcReadiness::Ready, gc_epoch, agreed: vec![true, false] },
        GcMessage::Fence { epoch, slot, gc_epoch },
        GcMessage::Fenced { readiness: GcReadiness::HasHints },
        GcMessage::Commit { epoch, slot, gc_epoch, candidates: vec![candidate(GcAction::Purge)] },
        GcMessage::Committed { done: 1 },
        GcMessage::StaleGcEpoch { slot, gc_epoch },
    ];
    let id = ID;
    bodies.map(|body| Message::Gc { id, body }).to_vec()
}

fn handoff() -> Vec<Message> {
    let request = Handoff {
        records: vec![HandoffRecord {
            key: RecordKey::new(u64::MAX, BucketId(1), "key".into()),
            record: RECORD,
            hash: None,
            gc_epoch: GcEpoch::new(9),
        }],
    };
    let uuid = NodeUuid::new(0xabcd);
    let actor = Actor { uuid, epoch: 3 };
    let mut vector = VersionVector::new();
    vector.insert(Dot { actor, n: 5 });
    let verdict = WriteAck::Durable;
    let reply = HandoffReceipt { verdicts: vec![(verdict, vector)], time_share: 250 };
    let epoch = RingEpoch::new(1);
    let id = ID;
    vec![Message::Handoff { id, epoch, request }, Message::Receipt { id, reply }]
}

fn hint() -> Vec<Message> {
    let key = RecordKey::new(u64::MAX, BucketId(1), "key".into());
    let epoch = RingEpoch::new(1);
    let owner = MemberId::new(2);
    let totals =
        HintTotals { count: 3, bytes: 4, oldest_ms: 5, per_minute: 6, last_error: "t".to_owned() };
    let bodies = vec![
        HintMessage::Store {
            epoch,
            key: key.clone(),
            owner,
            record: RECORD,
            gc_epoch: GcEpoch::new(9),
        },
        HintMessage::Fetch(FetchHints { key }),
        HintMessage::Fetched(StoredHints {
            complete: true,
            hints: vec![(owner, RECORD)],
            gc_epoch: GcEpoch::new(9),
        }),
        HintMessage::Count,
        HintMessage::Counted(HintCounts { complete: false, by_owner: vec![(owner, totals)] }),
    ];
    let id = ID;
    let message = |body| Message::Hint { id, body };
    bodies.into_iter().map(message).collect()
}

fn maintenance() -> Vec<Message> {
    let progress = ScrubProgress {
        requested: 2,
        fulfilled: 1,
        passes: 3,
        running: true,
        progress_ppm: 500_000,
        records: 4,
        bytes: 5,
        corrupt: 6,
        ended_ms_ago: Some(7),
        job: None,
    };
    let bodies = [
        MaintenanceMessage::Scrub(AskScrub { begin: true }),
        MaintenanceMessage::Scrubbing(progress),
        MaintenanceMessage::Drain(Drain { on: true }),
        MaintenanceMessage::Drained { on: false },
        MaintenanceMessage::SetShare(<_>::default()),
        MaintenanceMessage::CurrentShare(<_>::default()),
        MaintenanceMessage::Discard(DiscardQuarantined {
            keys: vec![Bytes::from_static(b"k"), Bytes::from_static(b"l")],
        }),
        MaintenanceMessage::Discarded { count: 2 },
        MaintenanceMessage::Compact(AskCompaction { begin: true }),
        MaintenanceMessage::Compacting(Box::new(CompactionStatus {
            wished: 2,
            fulfilled: 1,
            percent: 3,
            disk_bytes: 4,
            failure: Some("f".to_owned()),
            ..CompactionStatus::default()
        })),
        MaintenanceMessage::ListCredentials,
        MaintenanceMessage::Credentials(vec![quorate_wire::CredentialUse::default()]),
        MaintenanceMessage::AskTop,
        MaintenanceMessage::Top(Box::new(quorate_wire::TopReport {
            keys: vec![<_>::default()],
            users: vec![<_>::default()],
            largest: vec![<_>::default()],
            ..<_>::default()
        })),
        MaintenanceMessage::AskSlow(AskSlowLog { limit: 2 }),
        MaintenanceMessage::Slow(vec![<_>::default()]),
        MaintenanceMessage::AcceptLoss(AcceptDataLoss {
            ranges: vec![quorate_wire::LostRange {
                bucket: "b".to_owned(),
                bucket_id: 1,
                first: 2,
                last: 3,
            }],
        }),
        MaintenanceMessage::Losses(<_>::default()),
    ];
    let id = ID;
    bodies.map(|body| Message::Maintenance { id, body }).to_vec()
}

fn ring() -> Vec<Message> {
    let epoch = RingEpoch::new(7);
    let ballot = |round| Ballot { round, uuid: 1 << 64 | 2, boot: 3 };
    let voted = |vote| RingMessage::Voted { epoch, ballot: ballot(4), vote };
    let progress = RingChangeProgress {
        epoch: 7,
        uuid: 1 << 64 | 2,
        staged_hash: 3,
        done: 4,
        total: 5,
        bytes: 6,
        disk_bytes: 7,
        disk_free: 8,
        is_cleaned_up: true,
        draining: false,
        job: Some(<_>::default()),
        share: <_>::default(),
        blocking_condition: None,
        unreachable_source: None,
        stall: None,
    };
    let messages = [
        RingMessage::Prepare { epoch, ballot: ballot(4) },
        RingMessage::Propose { epoch, ballot: ballot(4), value: VALUE },
        voted(Vote::Promise(None)),
        voted(Vote::Promise(Some((ballot(3), VALUE)))),
        voted(Vote::Accepted),
        voted(Vote::Rejected(ballot(5))),
        RingMessage::ClusterConfig(VALUE),
        RingMessage::StaleEpoch(VALUE),
        RingMessage::FetchConfig,
        RingMessage::Confirm(ConfirmEpoch { epoch }),
        RingMessage::Confirmed,
        RingMessage::RaiseDirectoryVersion(quorate_ring::ClusterVersion::new(2)),
        RingMessage::ProgressReport(progress),
        RingMessage::Staged(VALUE),
        RingMessage::StagedAck(9),
    ];
    let id = ID;
    messages.map(|message| Message::Ring { id, message }).to_vec()
}

fn strong() -> Vec<Message> {
    let epoch = RingEpoch::new(7);
    let key = RecordKey::new(u64::MAX, BucketId(1), "key".into());
    let record = Bytes::from_static(b"\x00record");

    let round = Round {
        sequence: HlcTimestamp::new(7 << 32 | 1),
        actor: Actor { uuid: NodeUuid::new(1 << 64 | 2), epoch: 3 },
    };
    let requests = [
        StrongRequest::Prepare { key: key.clone(), round },
        StrongRequest::Accept { key, record: record.clone(), gc_epoch: GcEpoch::new(1 << 32) },
    ];
    let votes = [
        StrongVote::Promised { record, gc_epoch: GcEpoch::ZERO },
        StrongVote::Accepted { round, n: 4 },
        StrongVote::Rejected { promised: round },
    ];
    let id = ID;
    let mut messages = requests.map(|request| Message::Strong { id, epoch, request }).to_vec();
    messages.extend(votes.map(|vote| Message::StrongVoted { id, vote }));
    messages
}
