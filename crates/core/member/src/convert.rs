//! Converts entries and hard states between `raft`, `wal` and `state-machine`, which do not depend on each other.

use types::MemberId;

pub(crate) fn raft_entry(entry: wal::Entry) -> raft::Entry {
    raft::Entry {
        kind: match entry.kind {
            wal::EntryKind::Normal => raft::EntryKind::Normal,
            wal::EntryKind::ConfChange => raft::EntryKind::ConfChange,
            wal::EntryKind::ConfChangeV2 => raft::EntryKind::ConfChangeV2,
        },
        term: entry.term,
        index: entry.index,
        data: entry.data,
    }
}

pub(crate) fn wal_entry(entry: raft::Entry) -> wal::Entry {
    wal::Entry {
        kind: match entry.kind {
            raft::EntryKind::Normal => wal::EntryKind::Normal,
            raft::EntryKind::ConfChange => wal::EntryKind::ConfChange,
            raft::EntryKind::ConfChangeV2 => wal::EntryKind::ConfChangeV2,
        },
        term: entry.term,
        index: entry.index,
        data: entry.data,
    }
}

pub(crate) fn committed(entry: raft::Entry) -> state_machine::Committed {
    state_machine::Committed {
        index: entry.index,
        term: entry.term,
        kind: match entry.kind {
            raft::EntryKind::Normal => state_machine::EntryKind::Normal,
            raft::EntryKind::ConfChange => state_machine::EntryKind::ConfChange,
            raft::EntryKind::ConfChangeV2 => state_machine::EntryKind::ConfChangeV2,
        },
        data: entry.data,
    }
}

pub(crate) fn state_kind(kind: wal::EntryKind) -> state_machine::EntryKind {
    match kind {
        wal::EntryKind::Normal => state_machine::EntryKind::Normal,
        wal::EntryKind::ConfChange => state_machine::EntryKind::ConfChange,
        wal::EntryKind::ConfChangeV2 => state_machine::EntryKind::ConfChangeV2,
    }
}

pub(crate) fn raft_hard_state(state: &wal::HardState) -> raft::HardState {
    raft::HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
    }
}

pub(crate) fn wal_hard_state(state: raft::HardState) -> wal::HardState {
    wal::HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
    }
}

pub(crate) fn raft_conf_state(state: &api::raftpb::ConfState) -> raft::ConfState {
    raft::ConfState {
        voters: state.voters.iter().copied().map(MemberId).collect(),
        learners: state.learners.iter().copied().map(MemberId).collect(),
        ..raft::ConfState::default()
    }
}
