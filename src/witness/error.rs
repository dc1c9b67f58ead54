//! Why a node cannot use its witness.

use crate::TokenError;

/// Why a node cannot use its witness. After an error, a requested swap may have happened, or may still happen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("cannot reach the witness at {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error(
        "the program at {0} does not have the key of the token: it is another witness, or its data directory was \
         emptied; add it with the token that it prints now"
    )]
    OtherKey(String),
    #[error("the witness at {0} refuses the token's secret; copy the token again")]
    WrongSecret(String),
    #[error(
        "the witness belongs to another cluster, named {0}; start one for this cluster, or empty its data directory if that \
         cluster no longer uses it"
    )]
    OtherCluster(String),
    #[error("the witness cannot write to its data directory: {0}")]
    Disk(String),
    #[error("the witness runs a release before 0.4.0, which cannot serve this one; upgrade it")]
    TooOld,
}
