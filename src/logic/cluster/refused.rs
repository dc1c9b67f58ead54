//! The answer of the state machine to a change that it does not accept.

use serde::{Deserialize, Serialize};

/// Why a change of the registry was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    #[error("a token with this id already exists")]
    TokenExists,
    #[error(
        "there are too many tokens; revoked and used ones are removed a week after they expire"
    )]
    TooManyTokens,
    #[error("the token is not known here, or expired long ago; make a new one")]
    TokenUnknown,
    #[error("the token was used already; make a new one")]
    TokenUsed,
    #[error("the token was revoked; make a new one")]
    TokenRevoked,
    #[error("the token has expired; make a new one")]
    TokenExpired,
    #[error("another member has this name; choose another, or remove that member first")]
    NameTaken,
    #[error("this number was given to another node before; numbers are never used again")]
    NumberTaken,
    #[error("another session holds the lease")]
    LeaseHeld,
    #[error("this node is not chosen to hold the lease")]
    NotChosen,
    #[error("the session is not the one that holds the lease")]
    SessionUnknown,
    #[error("LiteFS's cluster has another id already")]
    OtherCluster,
    #[error("the database has changed since")]
    DatabaseChanged,
    #[error("a name or an id is too long")]
    TooLong,
    #[error("the application has changed since")]
    ApplicationChanged,
    #[error("this is not the cluster's engine")]
    OtherEngine,
}
