//! What earlier releases have stored, and what a cluster of version 4 still stores, so that 0.4.0 can read it.

use serde::de::DeserializeOwned;

use super::applications::{ApplicationChange, Step};
use super::{Change, Command, Imported, State};
use litefs_py_base::ClusterVersion;
use litefs_py_base::binary::{DecodeError, EncodeError};

/// The format of the state in a cluster of version 4.
pub(super) const FORMAT_6: u32 = 6;

pub(super) fn encode_format_6(state: &State, header: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
    let State {
        databases, verdicts, applied, registry, lease, applications, witness, batches, ..
    } = state;
    let parts = (databases, verdicts, applied, registry, lease, applications, witness, batches);
    postcard::serialize_with_flavor(&parts, header)
}

/// Reads the formats 1 to 6, each of which has added a part at the end. Also returns the bytes that are left.
pub(super) fn decode(format: u32, body: &[u8]) -> Result<(State, &[u8]), DecodeError> {
    let mut parts = Parts { format, rest: body };
    let state = State {
        databases: parts.since(1)?,
        verdicts: parts.since(1)?,
        applied: parts.since(1)?,
        registry: parts.since(2)?,
        lease: parts.since(3)?,
        applications: parts.since(4)?,
        witness: parts.since(5)?,
        batches: parts.since(6)?,
        ..State::default()
    };
    Ok((state, parts.rest))
}

struct Parts<'a> {
    format: u32,
    rest: &'a [u8],
}

impl Parts<'_> {
    fn since<T: DeserializeOwned + Default>(&mut self, format: u32) -> Result<T, DecodeError> {
        if self.format < format {
            return Ok(T::default());
        }
        let (part, rest) = postcard::take_from_bytes(self.rest)?;
        self.rest = rest;
        Ok(part)
    }
}

impl State {
    /// Replaces these parts. This is for a state that is being founded or raised.
    pub fn import(&mut self, Imported { settings, cursors, claims, approvals }: Imported) {
        self.settings = settings.into();
        self.cursors = cursors.into();
        self.claims = claims.into();
        self.approvals = approvals.into();
    }
}

// The lists below name what 0.4.0 can read. So a variant that is appended needs version 5 without a change here.

impl Command {
    /// Rule 151: the version that the cluster must have before this enters its log.
    #[must_use]
    pub fn needed_version(&self) -> ClusterVersion {
        let is_old = matches!(
            self,
            Self::Commit(_)
                | Self::Delete { .. }
                | Self::Abandon { .. }
                | Self::DeleteAt { .. }
                | Self::Records { .. }
                | Self::RecordsAndCommit { .. }
                | Self::Folded { .. }
        );
        if is_old { ClusterVersion::V4 } else { ClusterVersion::V5 }
    }
}

impl Change {
    /// Rule 151: the version that the cluster must have before this enters its log.
    #[must_use]
    pub fn needed_version(&self) -> ClusterVersion {
        let is_old = matches!(
            self,
            Self::CreateToken { .. }
                | Self::RevokeToken { .. }
                | Self::Admit { .. }
                | Self::Register { .. }
                | Self::Certify(_)
                | Self::Lease(_)
                | Self::Resize(_)
                | Self::Witness(_)
                | Self::Raise { .. }
                | Self::Application(
                    ApplicationChange::Drain { .. }
                        | ApplicationChange::Step {
                            step: Step::Configure(_)
                                | Step::Join(..)
                                | Step::Leave(_)
                                | Step::Grant(_)
                                | Step::Unfence(_)
                                | Step::Ready(_)
                                | Step::Release { .. }
                                | Step::Expire
                                | Step::Move(_)
                                | Step::ClearFailures
                                | Step::Stop
                                | Step::Start { .. }
                                | Step::GiveUp
                                | Step::Forget,
                            ..
                        }
                )
        );
        if is_old { ClusterVersion::V4 } else { ClusterVersion::V5 }
    }
}
