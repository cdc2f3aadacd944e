//! The messages of Raft whose encoding in openraft differs from the one that released servers use.
//!
//! Must never change an encoding, because old and new servers run together during an upgrade. The tests also pin the
//! encodings of the openraft types that are sent or stored as they are.

use openraft::raft::{AppendError, AppendResult, ConflictHint, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LogId, TypeConfig, Vote};

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Candidacy {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// The leader of the previous term asked for this election.
    #[serde(default)]
    pub leadership_transfer: bool,
}

impl Candidacy {
    /// The request for a server whose vote is `current`. A transfer overrides the lease only of a leader in the term
    /// that it ends.
    pub fn into_request(self, current: Option<Vote>) -> VoteRequest<TypeConfig> {
        let ended_term = self.vote.leader_id.term.checked_sub(1).filter(|_| self.leadership_transfer);
        let leadership_transfer_from = current.filter(|leader| Some(leader.leader_id.term) == ended_term);
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Candidacy {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Candidacy { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

/// The response to entries or to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    Success,
    /// The log lacks the entry before the requested ones.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// The result of a request for the entries after `prev` and up to `last`; `None` if this cannot be its response.
    pub fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
        hint: impl FnOnce(LogId) -> Option<ConflictHint<TypeConfig>>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendResponse::Success => Ok(last),
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: hint(prev?) }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> AppendResponse {
        match result {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::entry::RaftEntry;
    use openraft::raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, VoteResponse,
    };
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::network::{Answer, Request, SnapshotHeader, decode, encode};
    use crate::state::Command;
    use crate::types::{Entry, Membership, Peer, SnapshotMeta, StoredMembership};

    const VOTE: &[u8] = b"\x92\x92\x05\x02\xc3";
    const ID: &[u8] = b"\x92\x92\x05\x02\x09";
    const MEMBERS: &[u8] = b"\x92\x91\x91\x02\x81\x02\x93\x02\xa1n\xa1a";

    fn vote() -> Vote {
        Vote::new_committed(5, 2)
    }

    fn id() -> LogId {
        LogId::new(vote().leader_id, 9)
    }

    #[track_caller]
    fn assert_encoding<T: Serialize + DeserializeOwned>(value: T, parts: &[&[u8]]) {
        let released = parts.concat();
        assert_eq!(encode(&value).unwrap(), released);
        assert_eq!(encode(&decode::<T>(&released).unwrap()).unwrap(), released);
    }

    #[test]
    fn requests_keep_their_released_encoding() {
        let last = Some(id());
        let append = AppendEntriesRequest { vote: vote(), prev_log_id: last, entries: Vec::new(), leader_commit: None };
        assert_encoding(Request::Append(append), &[b"\x81\xa6Append\x94", VOTE, ID, b"\x90\xc0"]);

        let usual = VoteRequest::new(vote(), last);
        let asked = VoteRequest { leadership_transfer_from: Some(vote()), ..usual };
        assert_encoding(Request::PreVote(usual.into()), &[b"\x81\xa7PreVote\x93", VOTE, ID, b"\xc2"]);
        assert_encoding(Request::Vote(asked.into()), &[b"\x81\xa4Vote\x93", VOTE, ID, b"\xc3"]);

        let transfer = Request::TransferLeader(TransferLeaderRequest::new(vote(), 3, last));
        assert_encoding(transfer, &[b"\x81\xaeTransferLeader\x93", VOTE, b"\x03", ID]);
    }

    #[test]
    fn responses_keep_their_released_encoding() {
        assert_encoding(Answer::Append(AppendResponse::Success), &[b"\x81\xa6Append\xa7Success"]);
        assert_encoding(AppendResponse::Conflict, &[b"\xa8Conflict"]);
        assert_encoding(AppendResponse::HigherVote(vote()), &[b"\x81\xaaHigherVote", VOTE]);
        assert_encoding(SnapshotResponse::<TypeConfig>::new(vote()), &[b"\x91", VOTE]);

        let granted = Answer::Vote(VoteResponse::new(vote(), Some(id()), true));
        assert_encoding(granted, &[b"\x81\xa4Vote\x93", VOTE, b"\xc3", ID]);

        let changed = TransferLeaderError::<TypeConfig>::VoteChanged { expected: vote(), actual: vote() };
        let behind = TransferLeaderError::<TypeConfig>::LogNotFlushed { expected: Some(id()), actual: None };
        assert_encoding(Answer::TransferLeader(Ok(())), &[b"\x81\xaeTransferLeader\x81\xa2Ok\xc0"]);
        assert_encoding(changed, &[b"\x81\xabVoteChanged\x92", VOTE, VOTE]);
        assert_encoding(behind, &[b"\x81\xadLogNotFlushed\x92", ID, b"\xc0"]);
    }

    #[test]
    fn entries_and_snapshots_keep_their_released_encoding() {
        let peer = Peer { id: 2, name: "n".to_owned(), addr: "a".to_owned() };
        let members = Membership::new(vec![BTreeSet::from([2])], BTreeMap::from([(2, peer)])).unwrap();
        let compaction = Entry::new_normal(id(), Command::Compact { upto: 7 });
        assert_encoding(Entry::new_blank(id()), &[b"\x92", ID, b"\xa5Blank"]);
        assert_encoding(compaction, &[b"\x92", ID, b"\x81\xa6Normal\x81\xa7Compact\x91\x07"]);
        assert_encoding(Entry::new_membership(id(), members.clone()), &[b"\x92", ID, b"\x81\xaaMembership", MEMBERS]);

        let meta = SnapshotMeta { last_log_id: Some(id()), last_membership: StoredMembership::new(None, members) };
        let header = SnapshotHeader { vote: vote(), meta, from: 0 };
        assert_encoding(header, &[b"\x92", VOTE, b"\x93", ID, b"\x92\xc0", MEMBERS, b"\xa0"]);
        assert_encoding(StoredMembership::default(), &[b"\x92\xc0\x92\x90\x80"]);
    }

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_term_that_it_ends() {
        let overrides = |term, leadership_transfer| {
            let candidacy = Candidacy { vote: Vote::new(term, 3), last_log_id: None, leadership_transfer };
            candidacy.into_request(Some(vote())).leadership_transfer_from == Some(vote())
        };
        assert_eq!([0, 5, 6, 7].map(|term| overrides(term, true)), [false, false, true, false]);
        assert!(!overrides(6, false));
    }
}
