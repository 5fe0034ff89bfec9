//! Why the server rejected a client, for its log, and how much of that the client may know.

use std::fmt;
use std::net::IpAddr;

use model::certificates::UnixSeconds;
use model::cluster_records::objects::format_time;
use model::codec::DecodeError;
use model::facts::NameProblem;
use model::release::ReleaseVersion;
use model::token::NodeRole;

use crate::enrolment::api_server_releases::ReleaseRange;
use crate::enrolment::decision::MAX_CLOCK_SKEW;
use crate::enrolment::message::{ProtocolVersions, Rejection};
use crate::ssh::SshSignatureError;

/// Why a join token is not accepted. The joining machine learns only that it is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinTokenError {
    /// The cluster does not know the token.
    Unknown,
    /// The signature is not by the token's join key.
    InvalidSignature,
    /// It admits another role, which is given here.
    WrongRole(NodeRole),
    /// It has expired.
    Expired {
        /// How many seconds ago.
        ago: u64,
    },
    /// It has no uses left.
    UsedUp,
    /// It admits more than one control plane.
    AdmitsSeveralControlPlanes,
}

/// Why the bootstrap window has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapWindowEnd {
    /// Its time is over.
    Expired,
    /// All expected machines have joined.
    AllJoined,
}

/// Why the server rejected a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectionReason {
    /// The hint in the hello matches no fingerprint of this cluster on this connection.
    OtherCluster,
    /// Client and server have no protocol version in common.
    UnsupportedVersion {
        /// The versions that this server supports.
        ours: ProtocolVersions,
        /// The versions that the client supports.
        theirs: ProtocolVersions,
    },
    /// A machine asked a worker to admit it.
    NotAControlPlane,
    /// This worker has no valid statement from the cluster about itself.
    NoStatement,
    /// The received bytes are not a message of this protocol.
    MalformedMessage(DecodeError),
    /// A message that does not belong to this state of the handshake.
    UnexpectedMessage {
        /// The expected message or event.
        expected: &'static str,
        /// The received message or event.
        received: &'static str,
    },
    /// A joining machine without a token, or a rejoining node with one.
    WrongCredential,
    /// The node key's signature does not match this connection, role and handshake.
    InvalidNodeSignature,
    /// The token is not accepted.
    InvalidToken(JoinTokenError),
    /// The bootstrap window for control planes has ended.
    BootstrapWindowClosed(BootstrapWindowEnd),
    /// The machine wants to rejoin, but no node has its key.
    UnknownNode,
    /// The node key was removed from the cluster.
    KeyRemoved,
    /// The node key belongs to a node with another name or role.
    KeyOfOtherNode {
        /// The node's name.
        name: String,
        /// Its role.
        role: NodeRole,
    },
    /// Another machine has the name.
    NameTaken {
        /// The node's name.
        name: String,
        /// Its role.
        role: NodeRole,
        /// Its address.
        address: IpAddr,
    },
    /// A removed worker had the name. Its certificates can still read what a node of that name may read.
    NameReserved {
        /// The node's name.
        name: String,
        /// When the last of its certificates expires.
        until: UnixSeconds,
    },
    /// A node can't have this name.
    InvalidName(NameProblem),
    /// A node can't have this address.
    InvalidAddress(IpAddr),
    /// Another node has the address.
    AddressTaken {
        /// The address.
        address: IpAddr,
        /// The name of that node.
        node: String,
    },
    /// Every block of the pod CIDR belongs to a node.
    PodCidrFull {
        /// The number of blocks.
        capacity: u64,
    },
    /// The clocks differ too much.
    ClockSkew {
        /// The server's clock.
        server_time: UnixSeconds,
        /// The client's clock.
        client_time: UnixSeconds,
    },
    /// The Kubernetes version of the machine is not compatible with the cluster's.
    VersionSkew {
        /// The requested role.
        role: NodeRole,
        /// The machine's release.
        release: ReleaseVersion,
        /// The release of the oldest API server.
        oldest_api_server: ReleaseVersion,
        /// The release of the newest API server.
        newest_api_server: ReleaseVersion,
    },
    /// A certificate request asks for something that the machine may not have.
    InvalidCertificateRequest(String),
    /// The ssh signature is not valid.
    InvalidAdminSignature(SshSignatureError),
    /// The ssh key does not administer the cluster.
    NotAnAdmin,
    /// Other machines used the token at the same time, in each of several attempts.
    Contended,
    /// The server could not look up facts, record the admission or issue certificates; with the reason.
    ServerFailure(String),
    /// No message arrived in time.
    TimedOut,
}

impl RejectionReason {
    /// Returns what the client is told. `None` means that it gets no answer.
    pub fn to_rejection(&self) -> Option<Rejection> {
        Some(match self {
            RejectionReason::OtherCluster => Rejection::OtherCluster,
            RejectionReason::UnsupportedVersion { ours, .. } => Rejection::UnsupportedVersion(*ours),
            RejectionReason::MalformedMessage(_)
            | RejectionReason::UnexpectedMessage { .. }
            | RejectionReason::WrongCredential
            | RejectionReason::InvalidName(_)
            | RejectionReason::InvalidCertificateRequest(_) => Rejection::InvalidRequest,
            RejectionReason::InvalidNodeSignature
            | RejectionReason::InvalidToken(_)
            | RejectionReason::UnknownNode
            | RejectionReason::NotAControlPlane => Rejection::NotAccepted,
            RejectionReason::InvalidAdminSignature(_) | RejectionReason::NotAnAdmin => Rejection::NotAccepted,
            RejectionReason::BootstrapWindowClosed(_) => Rejection::WindowClosed,
            RejectionReason::KeyRemoved => Rejection::Removed,
            RejectionReason::KeyOfOtherNode { .. } => Rejection::OtherNode,
            RejectionReason::NameTaken { .. } | RejectionReason::NameReserved { .. } => Rejection::NameTaken,
            RejectionReason::InvalidAddress(_) | RejectionReason::AddressTaken { .. } => Rejection::InvalidAddress,
            RejectionReason::PodCidrFull { capacity } => Rejection::PodCidrFull { capacity: *capacity },
            RejectionReason::ClockSkew { .. } => Rejection::ClockSkew,
            RejectionReason::VersionSkew { oldest_api_server, newest_api_server, .. } => {
                Rejection::VersionSkew { oldest_api_server: *oldest_api_server, newest_api_server: *newest_api_server }
            }
            RejectionReason::Contended | RejectionReason::ServerFailure(_) | RejectionReason::NoStatement => {
                Rejection::Busy
            }
            RejectionReason::TimedOut => return None,
        })
    }
}

/// Formats a role for people.
pub fn describe_role(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::ControlPlane => "control plane",
    }
}

/// Formats a duration for people, where the exact number of seconds does not matter.
pub(super) fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

impl fmt::Display for JoinTokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JoinTokenError::Unknown => {
                f.write_str("its token is unknown: never created here, revoked, or long expired")
            }
            JoinTokenError::InvalidSignature => {
                f.write_str("its token's signature is not valid for this connection and handshake")
            }
            JoinTokenError::WrongRole(role) => write!(f, "its token admits a {}", describe_role(*role)),
            JoinTokenError::Expired { ago } => write!(f, "its token expired {} ago", format_duration(*ago)),
            JoinTokenError::UsedUp => f.write_str("its token has no uses left"),
            JoinTokenError::AdmitsSeveralControlPlanes => {
                f.write_str("its token admits more than one control plane, which only the founder's token may")
            }
        }
    }
}

impl fmt::Display for RejectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RejectionReason::OtherCluster => f.write_str(
                "it expects another cluster, or somebody intercepts the connection: its hint matches no fingerprint of \
                 this cluster on this connection",
            ),
            RejectionReason::UnsupportedVersion { ours, theirs } => write!(
                f,
                "it supports protocol versions {} to {}, and this server {} to {}",
                theirs.oldest, theirs.newest, ours.oldest, ours.newest
            ),
            RejectionReason::NotAControlPlane => {
                f.write_str("this is a worker, and only control planes admit machines")
            }
            RejectionReason::NoStatement => f.write_str(
                "this worker can't prove its identity: it has no valid statement from the cluster. Its agent asks a \
                 control plane for one, within half an hour",
            ),
            RejectionReason::MalformedMessage(error) => write!(f, "it sent a malformed message: {error}"),
            RejectionReason::UnexpectedMessage { expected, received } => {
                write!(f, "expected {expected}, found {received}")
            }
            RejectionReason::WrongCredential => {
                f.write_str("a joining machine has to present a token, and a rejoining node must not")
            }
            RejectionReason::InvalidNodeSignature => {
                f.write_str("its node key's signature is not valid for this connection, role and handshake")
            }
            RejectionReason::InvalidToken(error) => error.fmt(f),
            RejectionReason::BootstrapWindowClosed(BootstrapWindowEnd::Expired) => f.write_str(
                "the founder's token admits control planes only for 24 h after the cluster was bootstrapped. Fix: a \
                 fresh token, from kubeboot token create --role control-plane",
            ),
            RejectionReason::BootstrapWindowClosed(BootstrapWindowEnd::AllJoined) => f.write_str(
                "as many control planes as were expected have joined. Fix: a fresh token, from kubeboot token create \
                 --role control-plane",
            ),
            RejectionReason::UnknownNode => f.write_str("no node has its key"),
            RejectionReason::KeyRemoved => f.write_str("its node key was removed from the cluster"),
            RejectionReason::KeyOfOtherNode { name, role } => {
                write!(f, "its node key belongs to the {} {name}", describe_role(*role))
            }
            RejectionReason::NameTaken { name, role, address } => write!(
                f,
                "another machine has its name: a {} at {address}. Fix, if that one is gone: kubeboot --node ADDRESS \
                 node remove {name}, with this machine's address",
                describe_role(*role)
            ),
            RejectionReason::NameReserved { name, until } => write!(
                f,
                "its name was that of a removed worker, whose certificates can read the Secrets of a node of that name \
                 until {}. Fix: another name; or, if that worker's disk was emptied or destroyed: kubeboot --node \
                 ADDRESS node free-name {name}, with this machine's address",
                format_time(*until)
            ),
            RejectionReason::InvalidName(problem) => write!(f, "a node can't have its name: {problem}"),
            RejectionReason::InvalidAddress(address) => write!(f, "a node can't have its address {address}"),
            RejectionReason::AddressTaken { address, node } => {
                write!(f, "its address {address} belongs to the node {node}")
            }
            RejectionReason::PodCidrFull { capacity } => {
                write!(f, "the pod CIDR has room for {capacity} nodes, and the cluster has as many")
            }
            RejectionReason::ClockSkew { server_time, client_time } => {
                let direction = if client_time < server_time { "behind" } else { "ahead of" };
                let difference = format_duration(server_time.abs_diff(*client_time));
                let max = format_duration(MAX_CLOCK_SKEW);
                write!(f, "its clock is {difference} {direction} this server's; at most {max} are allowed")
            }
            RejectionReason::VersionSkew { role, release, oldest_api_server, newest_api_server } => {
                let releases = ReleaseRange { oldest: *oldest_api_server, newest: *newest_api_server };
                write!(
                    f,
                    "a {} with its release {release} is not compatible with API servers of release {releases}",
                    describe_role(*role)
                )
            }
            RejectionReason::InvalidCertificateRequest(reason) => {
                write!(f, "its certificate request is not allowed: {reason}")
            }
            RejectionReason::InvalidAdminSignature(error) => write!(f, "its ssh signature is not valid: {error}"),
            RejectionReason::NotAnAdmin => f.write_str("its ssh key does not administer the cluster"),
            RejectionReason::Contended => {
                f.write_str("other machines used the same token at the same time; it can try again")
            }
            RejectionReason::ServerFailure(reason) => f.write_str(reason),
            RejectionReason::TimedOut => f.write_str("no message arrived in time"),
        }
    }
}
