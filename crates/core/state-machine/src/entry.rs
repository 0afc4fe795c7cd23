//! Decodes raft log entries into requests.
//!
//! Almost every entry holds a header and a single request, so a fast path decodes just those two fields. Auth requests
//! and unusual encodings are decoded as a whole message, and `go_protobuf` is the last resort for entries that etcd
//! accepts but prost rejects. `v2_request` converts the legacy requests that etcd 3.5 still writes.

pub(crate) mod v2_request;

use api::version::Version;
use api::{etcdserverpb as pb, membershippb};
use bytes::Bytes;
use prost::Message;
use types::{LogIndex, MemberId, Term};

use crate::error::Error;
use crate::go_protobuf;
use crate::request::{
    Authenticate, Header, InternalRequest, Named, RoleGrantPermission, RoleRevokePermission, UserAdd,
    UserChangePassword, UserGrantRole, UserRevokeRole,
};
use crate::wire::{Fields, Payload};

/// A committed entry of the raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The position in the raft log; the first entry has index 1.
    pub index: LogIndex,
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// How the data is encoded.
    pub kind: EntryKind,
    /// The encoded request or change. Empty for the first entry of a term.
    pub data: Bytes,
}

/// The kind of an entry (raftpb.EntryType).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// An InternalRaftRequest, or a v2 Request of a 3.5 member.
    Normal,
    /// A ConfChange.
    ConfChange,
    /// A ConfChangeV2, which no etcd writes.
    ConfChangeV2,
}

/// The ID of the request in an entry, which [`crate::Machine::apply`] uses to find out whether a client is waiting.
/// Returns `None` if the entry has no ID, in which case `apply` rejects it.
pub fn request_id(data: &Bytes) -> Option<u64> {
    request_id_fast(data).or_else(|| id_of(&go_protobuf::decode(data).ok()?))
}

/// The member ID, name and client URLs that an entry publishes, if it publishes any.
pub fn published_attributes(data: &Bytes) -> Option<(MemberId, membershippb::Attributes)> {
    // Don't decode other requests. A deeply nested transaction needs a larger stack than the caller may have.
    let mut fields = Fields::of(data).map_while(Result::ok);
    if !fields.any(|(number, _)| number == 1301) {
        v2_request::find(data)?;
    }
    match decode(LogIndex::ZERO, data).ok()?.request {
        Request::ClusterMemberAttrSet(set) => Some((MemberId(set.member_id), set.member_attributes?)),
        _ => None,
    }
}

/// The cluster version that an entry sets, if it sets one.
pub fn cluster_version(data: &Bytes) -> Option<Version> {
    for field in Fields::of(data) {
        match field.ok()? {
            // Skip the header (field 100). Fields are encoded in ascending order, so it precedes the cluster version
            // request (field 1300).
            (100, _) => {}
            (1300, Payload::Bytes(set)) => {
                return membershippb::ClusterVersionSetRequest::decode(set)
                    .ok()?
                    .ver
                    .parse()
                    .ok();
            }
            _ => break,
        }
    }
    match v2_request::convert(LogIndex::ZERO, v2_request::find(data)?)
        .ok()?
        .request
    {
        Request::ClusterVersionSet(set) => set.ver.parse().ok(),
        _ => None,
    }
}

/// Whether an entry tries to change keys of the v2 API. Only etcd 3.5 supports such keys, and it stores them in its
/// snapshot files.
pub fn is_v2_write(data: &Bytes) -> bool {
    let converted = v2_request::find(data).map(|request| v2_request::convert(LogIndex::ZERO, request));
    matches!(converted, Some(Err(Error::V2Request { method, .. })) if ["PUT", "POST", "DELETE"].contains(&&*method))
}

/// Strips the user name and token from a login entry, keeping only its request ID. The stripped entry has the same
/// effect on the data file as the original, because logins store nothing there. Returns `None` for any other entry.
pub fn without_token(data: &Bytes) -> Option<Vec<u8>> {
    Fields::of(data)
        .find(|field| matches!(field, Ok((1012, _))))?
        .ok()?;
    let request = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader {
            id: request_id(data)?,
            ..Default::default()
        }),
        authenticate: Some(Default::default()),
        ..Default::default()
    };
    Some(request.encode_to_vec())
}

fn request_id_fast(data: &Bytes) -> Option<u64> {
    let mut header = None;
    for field in Fields::of(data) {
        match field.ok()? {
            (1, Payload::Varint(id)) if id != 0 => return Some(id),
            (100, Payload::Bytes(bytes)) => header = Header::decode(data.slice_ref(bytes)).ok(),
            _ => {}
        }
    }
    header.map(|header| header.id)
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Decoded {
    pub(crate) id: u64,
    pub(crate) caller: Caller,
    pub(crate) request: Request,
}

/// The request in a normal entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compaction(pb::CompactionRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseCheckpoint(pb::LeaseCheckpointRequest),
    Alarm(pb::AlarmRequest),
    AuthStatus,
    /// Issues a token. The member that proposed the request has checked the password.
    Authenticate(Authenticate),
    UserGet(Named),
    UserList,
    RoleGet(Named),
    RoleList,
    Auth(AuthChange),
    ClusterVersionSet(membershippb::ClusterVersionSetRequest),
    ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest),
    DowngradeInfoSet(membershippb::DowngradeInfoSetRequest),
    DowngradeVersionTest(pb::DowngradeVersionTestRequest),
}

/// A change of users or roles, or of whether authentication is on.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AuthChange {
    Enable,
    Disable,
    UserAdd(UserAdd),
    UserDelete(Named),
    UserChangePassword(UserChangePassword),
    UserGrantRole(UserGrantRole),
    UserRevokeRole(UserRevokeRole),
    RoleAdd(Named),
    RoleDelete(Named),
    RoleGrantPermission(RoleGrantPermission),
    RoleRevokePermission(RoleRevokePermission),
}

impl AuthChange {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            AuthChange::Enable => "AuthEnable",
            AuthChange::Disable => "AuthDisable",
            AuthChange::UserAdd(_) => "UserAdd",
            AuthChange::UserDelete(_) => "UserDelete",
            AuthChange::UserChangePassword(_) => "UserChangePassword",
            AuthChange::UserGrantRole(_) => "UserGrantRole",
            AuthChange::UserRevokeRole(_) => "UserRevokeRole",
            AuthChange::RoleAdd(_) => "RoleAdd",
            AuthChange::RoleDelete(_) => "RoleDelete",
            AuthChange::RoleGrantPermission(_) => "RoleGrantPermission",
            AuthChange::RoleRevokePermission(_) => "RoleRevokePermission",
        }
    }
}

/// The user that made a request, from the header of the entry. The default is a client that has not authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The name of the user; empty if the client has not authenticated.
    pub user: Bytes,
    /// The auth revision at which the client's token or certificate was checked; 0 if it had none.
    pub revision: u64,
}

/// Decodes the data of a normal entry that is not empty.
pub(crate) fn decode(index: LogIndex, data: &Bytes) -> Result<Decoded, Error> {
    if let Some(legacy) = v2_request::find(data) {
        return v2_request::convert(index, legacy);
    }
    match decode_fast(index, data) {
        Err(Error::Undecodable { reason, .. }) => match go_protobuf::decode(data) {
            Ok(whole) => choose(index, whole),
            Err(_) => Err(Error::Undecodable { index, reason }),
        },
        decoded => decoded,
    }
}

fn decode_fast(index: LogIndex, data: &Bytes) -> Result<Decoded, Error> {
    let undecodable = |reason: String| Error::Undecodable { index, reason };
    let mut id = 0;
    let mut header = None;
    let mut found: Option<(u32, &[u8])> = None;
    let mut unknown = 0;
    for field in Fields::of(data) {
        match field.map_err(undecodable)? {
            (1, Payload::Varint(number)) => id = number,
            (100, Payload::Bytes(bytes)) if header.is_none() => {
                let decoded = Header::decode(data.slice_ref(bytes));
                header = Some(decoded.map_err(|error| undecodable(error.to_string()))?);
            }
            (number, Payload::Bytes(_)) if is_request(number) && found.is_some() => {
                // The entry contains several requests, or one request in several parts. etcd never writes that, but
                // protobuf defines what it means, so use the full decoder.
                return decode_whole(index, data);
            }
            (number, Payload::Bytes(bytes)) if is_request(number) => found = Some((number, bytes)),
            // Use the full decoder for auth requests, a repeated header, and fields with the wrong wire type.
            (number, _) if number == 1 || number == 100 || is_request(number) || is_auth_request(number) => {
                return decode_whole(index, data);
            }
            (number, _) => unknown = number,
        }
    }
    let Some((number, bytes)) = found else {
        return Err(Error::UnknownRequest {
            index,
            field: unknown,
        });
    };
    if id == 0 {
        id = header.as_ref().ok_or(Error::NoHeader { index })?.id;
    }
    let caller = caller_of(header);
    let request =
        decode_request(number, data.slice_ref(bytes)).map_err(|error| undecodable(error.to_string()))?;
    Ok(Decoded { id, caller, request })
}

fn id_of(whole: &InternalRequest) -> Option<u64> {
    match whole.id {
        0 => whole.header.as_ref().map(|header| header.id),
        id => Some(id),
    }
}

fn caller_of(header: Option<Header>) -> Caller {
    header.map_or_else(Caller::default, |header| Caller {
        user: header.username,
        revision: header.auth_revision,
    })
}

/// Whether the fast path can decode the request with this field number, without an [`InternalRequest`].
fn is_request(number: u32) -> bool {
    matches!(number, 3..=11 | 1300..=1302 | 9900)
}

fn is_auth_request(number: u32) -> bool {
    matches!(number, 1000 | 1011..=1013 | 1100..=1107 | 1200..=1204)
}

fn decode_request(number: u32, data: Bytes) -> Result<Request, prost::DecodeError> {
    Ok(match number {
        3 => Request::Range(Message::decode(data)?),
        4 => Request::Put(Message::decode(data)?),
        5 => Request::DeleteRange(Message::decode(data)?),
        6 => Request::Txn(Message::decode(data)?),
        7 => Request::Compaction(Message::decode(data)?),
        8 => Request::LeaseGrant(Message::decode(data)?),
        9 => Request::LeaseRevoke(Message::decode(data)?),
        10 => Request::Alarm(Message::decode(data)?),
        11 => Request::LeaseCheckpoint(Message::decode(data)?),
        1300 => Request::ClusterVersionSet(Message::decode(data)?),
        1301 => Request::ClusterMemberAttrSet(Message::decode(data)?),
        1302 => Request::DowngradeInfoSet(Message::decode(data)?),
        _ => Request::DowngradeVersionTest(Message::decode(data)?),
    })
}

/// Decodes the whole message by the general rules of protobuf.
fn decode_whole(index: LogIndex, data: &Bytes) -> Result<Decoded, Error> {
    let whole = InternalRequest::decode(data.clone()).map_err(|error| Error::Undecodable {
        index,
        reason: error.to_string(),
    })?;
    choose(index, whole)
}

/// Extracts the request from a fully decoded entry. If several request fields are set, takes the first in the order in
/// which etcd checks them (etcd: apply/uber_applier.go, dispatch).
fn choose(index: LogIndex, whole: InternalRequest) -> Result<Decoded, Error> {
    let id = id_of(&whole).ok_or(Error::NoHeader { index })?;
    let caller = caller_of(whole.header.clone());
    let request = pick(whole).ok_or(Error::UnknownRequest { index, field: 0 })?;
    Ok(Decoded { id, caller, request })
}

fn pick(whole: InternalRequest) -> Option<Request> {
    let cluster = whole.cluster_version_set.map(Request::ClusterVersionSet);
    let cluster = cluster.or(whole.cluster_member_attr_set.map(Request::ClusterMemberAttrSet));
    let cluster = cluster.or(whole.downgrade_info_set.map(Request::DowngradeInfoSet));
    let cluster = cluster.or(whole.downgrade_version_test.map(Request::DowngradeVersionTest));
    let kv = cluster.or(whole.range.map(Request::Range));
    let kv = kv.or(whole.put.map(Request::Put));
    let kv = kv.or(whole.delete_range.map(Request::DeleteRange));
    let kv = kv.or(whole.txn.map(Request::Txn));
    let kv = kv.or(whole.compaction.map(Request::Compaction));
    let lease = kv.or(whole.lease_grant.map(Request::LeaseGrant));
    let lease = lease.or(whole.lease_revoke.map(Request::LeaseRevoke));
    let lease = lease.or(whole.lease_checkpoint.map(Request::LeaseCheckpoint));
    let request = lease.or(whole.alarm.map(Request::Alarm));
    let change = |change: Option<AuthChange>| change.map(Request::Auth);
    let request = request.or(whole.authenticate.map(Request::Authenticate));
    let request = request.or(change(whole.auth_enable.map(|_| AuthChange::Enable)));
    let request = request.or(change(whole.auth_disable.map(|_| AuthChange::Disable)));
    let request = request.or(whole.auth_status.map(|_| Request::AuthStatus));
    let request = request.or(change(whole.auth_user_add.map(AuthChange::UserAdd)));
    let request = request.or(change(whole.auth_user_delete.map(AuthChange::UserDelete)));
    let password = whole.auth_user_change_password;
    let request = request.or(change(password.map(AuthChange::UserChangePassword)));
    let request = request.or(change(whole.auth_user_grant_role.map(AuthChange::UserGrantRole)));
    let request = request.or(whole.auth_user_get.map(Request::UserGet));
    let request = request.or(change(
        whole.auth_user_revoke_role.map(AuthChange::UserRevokeRole),
    ));
    let request = request.or(change(whole.auth_role_add.map(AuthChange::RoleAdd)));
    let permission = whole.auth_role_grant_permission;
    let request = request.or(change(permission.map(AuthChange::RoleGrantPermission)));
    let request = request.or(whole.auth_role_get.map(Request::RoleGet));
    let permission = whole.auth_role_revoke_permission;
    let request = request.or(change(permission.map(AuthChange::RoleRevokePermission)));
    let request = request.or(change(whole.auth_role_delete.map(AuthChange::RoleDelete)));
    let request = request.or(whole.auth_user_list.map(|_| Request::UserList));
    request.or(whole.auth_role_list.map(|_| Request::RoleList))
}
