//! The problems that keep a cluster from being safe: their kinds, what each means, and what to do about it.
//!
//! A cluster is *safe* if it would survive the loss of any one machine and has a current backup. Each node looks for
//! [`SafetyProblem`]s, which `litefs-py status`, the API and the notifications show. Most of this file is the table in
//! [`ProblemKind::describe`], with the severity and the advice for each kind. Its texts use the terms of the users'
//! manual:
//!
//! - A *standby* is a machine that could take an application over, and a *seed* is the file from which a machine sets
//!   itself up.
//! - A *witness* stores no data, and lends its vote to one of two nodes, so that this one can continue alone.
//! - A member is *unfit* if its disk is slow, fails or lacks room, or if its mount does not answer.
//! - Files are *unpublished* while only their writer's node has the newest content. Data is *set aside*, and not
//!   deleted, when the cluster's history replaces it.
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How safe the cluster is, from best to worst.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum SafetyLevel {
    Safe,
    /// Something could not be checked.
    #[default]
    Unknown,
    /// A copy, a standby or the backup is missing, something is about to fail, or planned work is under way.
    AtRisk,
    /// Writes wait, data cannot be read or differs between nodes, an application is down, or a certificate has expired.
    Failing,
}

impl SafetyLevel {
    /// The level as people read it.
    pub fn label(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Unknown => "unknown",
            Self::AtRisk => "at risk",
            Self::Failing => "failing",
        }
    }
}

/// What a problem concerns. `quorum` stands for the members and their machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SafetyArea {
    Quorum,
    Files,
    Applications,
    Backup,
}

/// One reason why the cluster is not safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SafetyProblem {
    pub area: SafetyArea,
    pub level: SafetyLevel,
    pub text: String,
    /// The name of the application that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    #[serde(default)]
    pub kind: ProblemKind,
    /// The member, application, target or setting that has the problem. It is empty for the whole cluster. The kind and
    /// the subject stay the same while a problem lasts, and its text may change.
    #[serde(default)]
    pub subject: String,
    /// What the operator can do about it.
    #[serde(default)]
    pub next_step: String,
    /// The member that has found it on its own machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// It follows from planned or ordinary work, such as a reboot or a move. Nobody is told, unless that takes too long.
    #[serde(default)]
    pub is_planned: bool,
}

impl SafetyProblem {
    /// Makes a problem with the area, the level and the next step of its kind. The subject of an application's problem
    /// is the application's name.
    pub fn new(kind: ProblemKind, subject: &str, text: impl Into<String>) -> Self {
        let ProblemDescription { area, level, next_step, .. } = kind.describe();
        Self {
            area,
            level,
            text: text.into(),
            application: (area == SafetyArea::Applications).then(|| subject.to_owned()),
            kind,
            subject: subject.to_owned(),
            next_step: next_step.replace("SUBJECT", subject),
            node: None,
            is_planned: false,
        }
    }

    #[must_use]
    pub fn with_level(self, level: SafetyLevel) -> Self {
        Self { level, ..self }
    }

    #[must_use]
    pub fn with_next_step(self, next_step: impl Into<String>) -> Self {
        Self { next_step: next_step.into(), ..self }
    }
}

/// The text and the next step, in one line.
impl std::fmt::Display for SafetyProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.text, self.next_step)
    }
}

/// The kind of a problem. Later versions may add kinds.
// `describe` below says what each kind means.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    NoQuorum,
    FewVoters,
    MemberLost,
    MemberNotReady,
    MemberUnfit,
    MembersCut,
    DataDiffers,
    WitnessInUse,
    WitnessUnusable,
    FilesUnreadable,
    FilesMissing,
    FilesUnpublished,
    LostAndFound,
    LockLost,
    ProgramsUnseen,
    ApplicationDown,
    ApplicationFailed,
    ApplicationUnhealthy,
    ApplicationUnprotected,
    ApplicationNotAdded,
    NoStandby,
    NoBackup,
    BackupNotChecked,
    BackupFailing,
    TestRestoreFailed,
    BackupUnusable,
    BackupSettingsDiffer,
    ClocksDiffer,
    LeaderUnstable,
    CommitsInDoubt,
    CommitsSlow,
    DataSetAside,
    PagesDamaged,
    WalGrowing,
    DiskLow,
    DescriptorsLow,
    CertificateExpiring,
    SetupBroken,
    SettingsDiffer,
    JobFailing,
    WebhookFailing,
    NotifyFailing,
    #[default]
    #[serde(other)]
    Other,
}

/// What all problems of one kind have in common.
#[derive(Debug, Clone, Copy)]
pub struct ProblemDescription {
    pub area: SafetyArea,
    /// The usual level.
    pub level: SafetyLevel,
    /// What the problem means for the owner, as a sentence.
    pub consequence: &'static str,
    /// The usual next step. `SUBJECT` stands for the problem's subject.
    next_step: &'static str,
}

impl ProblemKind {
    /// Its name, as in JSON.
    pub fn json_name(self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().to_owned()
    }

    /// Looks up the area, the usual level, the meaning and the usual next step of this kind.
    #[expect(clippy::too_many_lines, reason = "it is a table")]
    pub fn describe(self) -> ProblemDescription {
        use SafetyArea::{Applications, Backup, Files, Quorum};
        use SafetyLevel::{AtRisk, Failing, Unknown};
        let (area, level, meaning, next_step) = match self {
            Self::NoQuorum => (
                Quorum,
                Failing,
                "Writes wait there, and applications do not run.",
                "start the members that are down, or repair the network; if most are lost for good, run litefs-py recover",
            ),
            Self::FewVoters => (
                Quorum,
                AtRisk,
                "Everything works, but nothing fails over.",
                "add a machine with litefs-py token create and join, or a witness with litefs-py member add-witness",
            ),
            Self::MemberLost => (
                Quorum,
                AtRisk,
                "The cluster has one copy and one vote fewer, so another failure may stop it.",
                "start that machine and its node; if it is lost for good, replace it, or run litefs-py member remove SUBJECT",
            ),
            Self::MemberNotReady => (
                Quorum,
                AtRisk,
                "The cluster cannot rely on that member if another one fails.",
                "wait if it is catching up; otherwise run litefs-py doctor on SUBJECT, and read the log there",
            ),
            Self::MemberUnfit => (
                Quorum,
                AtRisk,
                "An unfit member cannot take over the work of another.",
                "make room on its disk, or repair it; litefs-py doctor on SUBJECT says more",
            ),
            Self::MembersCut => (
                Quorum,
                AtRisk,
                "These two members could not form a quorum if another one fails.",
                "repair the network or the firewall between them; litefs-py doctor tests the connections",
            ),
            Self::DataDiffers => (
                Quorum,
                Failing,
                "What a program reads depends on its node, and that does not heal by itself.",
                "save both copies (litefs-py export --stale), then stop each node that differs from the leader, empty its \
                 data directory and start it again",
            ),
            Self::WitnessInUse => (
                Quorum,
                AtRisk,
                "Only one of the two nodes has all data, and the other cannot take over.",
                "start the other node, and let it catch up",
            ),
            Self::WitnessUnusable => (
                Quorum,
                AtRisk,
                "The loss of one node may stop all writes.",
                "start the witness, and read its log; litefs-py member add-witness adds another",
            ),
            Self::FilesUnreadable => (
                Files,
                AtRisk,
                "Programs cannot read those files.",
                "start what is down, or give up a dead node's copy with litefs-py member remove",
            ),
            Self::FilesMissing => (
                Files,
                AtRisk,
                "Some large files have fewer copies than they should.",
                "wait while SUBJECT fetches them; if it does not, see that it runs and has room on its disk",
            ),
            Self::FilesUnpublished => (
                Files,
                AtRisk,
                "Those changes would be lost with that machine.",
                "run litefs-py status on SUBJECT, which names the files, and read in the log there why they were refused",
            ),
            Self::LostAndFound => (
                Files,
                AtRisk,
                "Some files lack what a program has written to them.",
                "save what you need from lost+found, and remove its files",
            ),
            Self::LockLost => (
                Files,
                AtRisk,
                "That program can change nothing on the mount, so it cannot take its job over again.",
                "end the program on SUBJECT; the node does that by itself if it has CAP_KILL and CAP_SYS_PTRACE",
            ),
            Self::ProgramsUnseen => (
                Files,
                AtRisk,
                "The node cannot see their locks on directories, and cannot end one that has lost a lock.",
                "give the container of SUBJECT the host's PID namespace, with pid: host or --pid host",
            ),
            Self::ApplicationDown => (
                Applications,
                Failing,
                "Its clients get no answer.",
                "read litefs-py app logs SUBJECT; litefs-py app list says why no machine runs it",
            ),
            Self::ApplicationFailed => (
                Applications,
                Failing,
                "Its clients get no answer. The cluster goes on trying.",
                "read litefs-py app logs SUBJECT, and remove the cause",
            ),
            Self::ApplicationUnhealthy => (
                Applications,
                AtRisk,
                "It runs, but some of its clients may get errors.",
                "read litefs-py app logs SUBJECT",
            ),
            Self::ApplicationUnprotected => (
                Applications,
                AtRisk,
                "A failover could lose data, or leave a part of the application behind.",
                "change the application's options with litefs-py app update SUBJECT, or remove the cause on that machine",
            ),
            Self::ApplicationNotAdded => (
                Applications,
                AtRisk,
                "An application of the seed does not run.",
                "remove the cause on that machine, which then tries again, or run litefs-py app add SUBJECT",
            ),
            Self::NoStandby => (
                Applications,
                AtRisk,
                "The application may stay down if its machine fails.",
                "start another machine that can run it; litefs-py app list says what each one lacks",
            ),
            Self::NoBackup => (
                Backup,
                AtRisk,
                "A mistake or the loss of all machines cannot be undone.",
                "set a target with litefs-py config set backup.targets URL",
            ),
            Self::BackupNotChecked => (
                Backup,
                Unknown,
                "Without a backup of your own, a mistake or the loss of all machines cannot be undone.",
                "back the databases up, for example with litefs-py export, and then set litefs.external_backup: true on all nodes",
            ),
            Self::BackupFailing => (
                Backup,
                AtRisk,
                "The newest changes are on the members, but not in that backup.",
                "see that the target can be reached and has room; litefs-py backup now tries again, and says what fails",
            ),
            Self::TestRestoreFailed => (
                Backup,
                AtRisk,
                "A real restore from that backup may fail too.",
                "run litefs-py backup drill, which names what is damaged, and check the target's disk",
            ),
            Self::BackupUnusable => (
                Backup,
                AtRisk,
                "The backup would stop if that member became the leader.",
                "give SUBJECT the same target, key and credentials as the leader; litefs-py doctor checks them there",
            ),
            Self::BackupSettingsDiffer => (
                Backup,
                AtRisk,
                "The backup may change or stop when another member leads.",
                "give all nodes one value with litefs-py config set SUBJECT VALUE",
            ),
            Self::ClocksDiffer => (
                Backup,
                AtRisk,
                "The backup needs a quorum of clocks that agree.",
                "set the clocks (NTP)",
            ),
            Self::LeaderUnstable => (
                Quorum,
                AtRisk,
                "Writes wait during each election.",
                "litefs-py history says why each time; check the network and the machines that it names",
            ),
            Self::CommitsInDoubt => (
                Quorum,
                AtRisk,
                "A program got an error for a transaction that may be stored all the same.",
                "litefs-py status --json on SUBJECT lists each one under indeterminate, with its outcome",
            ),
            Self::CommitsSlow => (
                Quorum,
                AtRisk,
                "Programs wait for their writes.",
                "find the slow disk or connection with litefs-py status and doctor",
            ),
            Self::DataSetAside => (
                Quorum,
                AtRisk,
                "It may have transactions that the cluster lacks.",
                "on SUBJECT, save what you need with litefs-py diverged list and export, and remove it with diverged drop",
            ),
            Self::PagesDamaged => (
                Quorum,
                AtRisk,
                "The node repairs them from the others, but its disk may be failing.",
                "read in the log of SUBJECT whether they were repaired, and replace its disk",
            ),
            Self::WalGrowing => (
                Quorum,
                AtRisk,
                "Reads get slower, and the disk fills up.",
                "end the long transaction of the program that the log of SUBJECT names",
            ),
            Self::DiskLow => (
                Quorum,
                AtRisk,
                "A full disk takes its node out of the cluster.",
                "make room on the disk that holds the data directory of SUBJECT",
            ),
            Self::DescriptorsLow => (
                Quorum,
                AtRisk,
                "A node that cannot open a file of its log stops.",
                "raise LimitNOFILE in the service of SUBJECT, and restart it",
            ),
            Self::CertificateExpiring => (
                Quorum,
                AtRisk,
                "With an expired certificate, a member can make no new connection to the others.",
                "with a CA of your own, issue a new certificate for SUBJECT, and restart it; otherwise read in its log why it \
                 is not renewed",
            ),
            Self::SetupBroken => (
                Quorum,
                AtRisk,
                "That node may not work after its next start.",
                "run litefs-py doctor on SUBJECT",
            ),
            Self::SettingsDiffer => (
                Quorum,
                AtRisk,
                "The cluster may behave differently when another member leads.",
                "give all nodes one value with litefs-py config set SUBJECT VALUE",
            ),
            Self::JobFailing => (
                Quorum,
                AtRisk,
                "The node goes on trying.",
                "read the log of SUBJECT, and remove the cause",
            ),
            Self::WebhookFailing => (
                Quorum,
                AtRisk,
                "The nodes keep the last 100,000 events for it.",
                "repair the webhook, or remove it from the setting webhooks",
            ),
            Self::NotifyFailing => (
                Quorum,
                AtRisk,
                "That receiver does not hear of problems.",
                "correct the setting or the receiver, and run litefs-py notify test",
            ),
            Self::Other => (
                Applications,
                AtRisk,
                "A member that runs another release reports this.",
                "run litefs-py status on that member",
            ),
        };
        ProblemDescription { area, level, consequence: meaning, next_step }
    }
}
