//! Ways to break the protocol, each in one place of the model: the schedules that shaped the rules.

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Break {
    /// The files change beneath an application that holds the write lock, and its transaction is
    /// taken as made on what is there by then.
    AppliesBeneathAHold,
    /// A hold is not doomed by another node's commit.
    DoesNotDoom,
    /// The commit frame is in the WAL before the verdict (invisible-until-committed).
    VisibleBeforeCommitted,
    /// "My position is in the log" is taken for "my transaction is".
    TakesPositionForIdentity,
    /// The state machine takes a transaction whatever it was made on (one-history).
    JudgesByAnyBase,
    /// Another leader, and the proposer answers that nothing was committed.
    AnswersTooEarly,
    /// The verdict is told as soon as the leader has it in its log (no-lost-ack).
    AnswersWhenHeard,
    /// A leader takes what was proposed to an earlier one (one-primary).
    NotFenced,
    /// Locks are granted before the leader has applied its own term's first entry.
    GrantsBeforeFirstEntry,
    /// The table does not know of proposals in flight that were taken before the leader had applied
    /// its own term's first entry: what this model found in the program.
    ForgetsEarlyProposals,
    /// The table does not know of proposals in flight.
    ForgetsProposals,
    /// The leader's own node takes the lock without asking.
    LeaderAsksNobody,
    /// The leader's own node goes before those that wait.
    LeaderGoesFirst,
    /// A lock that was recalled goes on being given to local applications.
    WaitersBeatARecall,
    /// A second COMMIT under one hold is proposed, too.
    TwoTransactionsAHold,
    /// An application with exclusive use begins its next transaction after another node has committed.
    NextTransactionIsNotDoomed,
    /// An application with exclusive use never writes again after one COMMIT has failed.
    OneFailureDooms,
    /// The pages of a writer with a rollback journal stay when it lets go without a commit.
    KeepsLeftovers,
    /// Readers come in while the overlay has a transaction whose outcome is open.
    ShowsAnOpenOutcome,
    /// The application that ends the WAL does not keep the daemon from appending to it.
    EndsTheWalUnlocked,
    /// Transactions of a node in WAL mode leave the change counter as it is.
    CounterOfTheFile,
    /// A leader that was killed leads on in its old term.
    LeadsOnAfterACrash,
    /// A node acknowledges entries that it has not flushed (no-lost-ack).
    AcknowledgesUnflushed,
}
