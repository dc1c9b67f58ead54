//! The entry point for all requests about applications, from the HTTP API and from other nodes.
//!
//! A *guard* is the process that supervises an application on one machine. It runs an *instance* while its node has a
//! *grant* from the Raft leader, and the *epoch* is the number of that grant. An *operation* is an update, a rollback or
//! a restore, which a *worker* process carries out in steps. An *approval* is root's permission for all machines to run
//! an application. To *drain* a member is to move all applications and the leadership off it.
//!
//! Most requests of operators take the same way: the [`Coordinator`] sends them to the leader, this node waits until it
//! has applied the resulting log entry, and then until the application has settled. The requests of guards go to
//! [`Guards`]. The end of this file converts the replicated state into the types of the API.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use super::guards::Guards;
use super::leader::Leader;
use super::leadership::follow_writes;
use super::machines::{NamedLogRequest, read_log};
use super::messages::{Act, Drain, Logged, Operate, unavailable};
use super::restart::RestartRequest;
use super::reverting::revert_abandoned;
use super::spare_connections::SpareConnections;
use super::{exec, status, tunnels};
use crate::approvals::ApprovalDesk;
use crate::health::HealthView;
use crate::parts::Parts;
use litefs_py_api::{self as api, ByteStream, Tunnel, TunnelRequest};
use litefs_py_base::NodeId;
use litefs_py_base::applications::{
    ApplicationAction, ApplicationError, ApplicationLog, ApplicationState, ApplicationStatus,
    GuardAnswer, GuardFindings, GuardReport, InstanceStatus, LogRequest, SettleRequest, Settled,
};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::engine::{BoxedFuture, SafetyProblem};
use litefs_py_base::releases::{
    OperationAction, OperationRequest, OperationStatus, ReleaseHistory,
};
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_commit::AllDatabases;
use litefs_py_files::Files;
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Worker};
use litefs_py_members::{Membership, Peers};
use litefs_py_mesh::{Connection, HandlerError, StreamHandler};

type Result<T> = std::result::Result<T, ApplicationError>;

/// Implements the API's trait for applications, and accepts the tunnels that other nodes open to local instances.
pub struct ApplicationService {
    leader: Arc<Leader>,
    peers: Peers,
    membership: Arc<Membership>,
    databases: Arc<AllDatabases>,
    approvals: Arc<ApprovalDesk>,
    spares: Arc<SpareConnections>,
    data_dir: PathBuf,
    /// The local guards. They are set when the mount is up, and their requests are refused until then.
    guards: OnceLock<Guards>,
}

/// Whether the application has reached a state that may last, so that a command need not wait any longer.
fn is_settled(all: &Applications, name: &str) -> bool {
    let Some(application) = all.get(name) else { return true };
    // Only an application that runs on every machine has these.
    if let Some(instances) = all.instance_statuses(name) {
        let is_moving = application.is_ending() || application.holder().is_none();
        let awaits_active = application.state() == ApplicationState::Running && is_moving;
        return !awaits_active && !instances.values().any(InstanceStatus::is_changing);
    }
    match application.state() {
        ApplicationState::Running | ApplicationState::Stopped | ApplicationState::Failed => true,
        ApplicationState::Waiting => application.candidates().next().is_none(),
        ApplicationState::Starting | ApplicationState::Stopping => false,
    }
}

impl ApplicationService {
    /// Creates the service and starts its background tasks. They begin before the mount is up, so that a new leader's clock
    /// starts when it is elected.
    pub fn start(
        parts: &Parts,
        health: &Arc<HealthView>,
        approvals: &Arc<ApprovalDesk>,
    ) -> Arc<Self> {
        let leader = Leader::new(parts, health);
        parts.tasks.spawn(Arc::clone(&leader).run());
        parts.tasks.spawn(follow_writes(Arc::clone(&leader)));
        let spares = Arc::<SpareConnections>::default();
        parts.tasks.spawn(Arc::clone(&spares).run(Arc::clone(&leader)));
        Arc::new(Self {
            leader,
            spares,
            data_dir: parts.config.data_dir.clone(),
            peers: parts.peers.clone(),
            membership: Arc::clone(&parts.membership),
            databases: Arc::clone(&parts.databases),
            approvals: Arc::clone(approvals),
            guards: OnceLock::new(),
        })
    }

    /// Begins to accept the reports of guards. If `is_new_mount`, programs have lost the files that they had open under the
    /// previous daemon.
    pub fn admit_guards(&self, parts: &Parts, files: Arc<Files>, is_new_mount: bool) {
        self.guards.get_or_init(|| Guards::new(parts, &self.leader, files, is_new_mount));
        parts
            .tasks
            .spawn(revert_abandoned(Arc::clone(&self.leader), parts.config.api.socket.clone()));
    }

    /// Tells the instances on this machine to stop, and waits until their grants are released. It is called before the mount
    /// ends.
    pub async fn hand_over(&self) {
        if let Some(guards) = self.guards.get() {
            guards.hand_over().await;
        }
    }

    pub fn list(&self) -> Vec<ApplicationStatus> {
        let all = self.leader.applications();
        let known = self.peers.known();
        all.all()
            .map(|(name, one)| status::describe(&all, (name, one), &known, self.port_of(name)))
            .collect()
    }

    /// The names of the drained members.
    pub fn drained(&self) -> Vec<String> {
        let all = self.leader.applications();
        let known = self.peers.known();
        all.drained()
            .iter()
            .filter_map(|node| Some(known.members.get(node)?.name.clone()))
            .collect()
    }

    /// What the guards on this machine warn of.
    pub fn problems(&self) -> Vec<SafetyProblem> {
        self.guards.get().map_or_default(Guards::problems)
    }

    /// What the guards on this machine have found out, by the names of their applications.
    pub fn findings(&self) -> BTreeMap<String, GuardFindings> {
        self.guards.get().map_or_default(Guards::findings)
    }

    /// Answers a request that another node has sent to this one as its leader.
    pub async fn answer(&self, request: &[u8]) -> std::result::Result<Bytes, HandlerError> {
        self.leader.answer(request).await
    }

    pub async fn restart_here(&self, request: &RestartRequest) -> Result<()> {
        request.carry_out(&self.leader, self.guards()?).await
    }

    /// Records a step of an operation that another node has sent to this one as its leader.
    pub async fn operate_as_leader(&self, request: &Operate) -> Result<Logged> {
        self.leader.operate(request).await
    }

    fn port_of(&self, name: &str) -> Option<u16> {
        self.guards.get()?.port_of(name)
    }

    fn guards(&self) -> Result<&Guards> {
        self.guards.get().ok_or_else(|| unavailable("the node is starting"))
    }

    fn describe(&self, all: &Applications, name: &str) -> Result<ApplicationStatus> {
        let application =
            all.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        Ok(status::describe(all, (name, application), &self.peers.known(), self.port_of(name)))
    }

    /// Waits until this node has applied the change that the leader has confirmed.
    async fn catch_up(&self, Logged::Done { index }: Logged, deadline: Instant) -> Result<()> {
        let mut applied = self.databases.applied();
        let reached = timeout_at(deadline, applied.wait_for(|entry| entry.index >= index)).await;
        reached.map(drop).map_err(|_| unavailable("this node is behind its leader"))
    }

    /// Carries out an operator's action, and waits up to `time` for the application to settle. Returns its status, or `None`
    /// if it was forgotten.
    async fn steer(
        &self,
        name: &str,
        action: ApplicationAction,
        time: Duration,
    ) -> Result<Option<ApplicationStatus>> {
        let deadline = Instant::now() + time;
        let logged = self.leader.ask_to_act(&Act { name: name.to_owned(), action }).await?;
        self.catch_up(logged, deadline).await?;
        let settles = |all: &Applications| is_settled(all, name);
        // After a timeout, the returned status shows the progress.
        let _ = timeout_at(deadline, self.leader.until(settles)).await;
        let all = self.leader.applications();
        if let Some(stopped) =
            all.get(name).filter(|one| one.goal == Goal::Stop && !one.is_granted())
        {
            self.guards()?.close_epoch(&stopped.options.directory).await?;
        }
        Ok(self.describe(&all, name).ok())
    }

    /// Fails unless root has issued this ticket, which is a file with a secret name in the data directory. Access to the API
    /// must not be enough to run code as root.
    async fn require_root(&self, ticket: String, action: &str) -> Result<()> {
        let data_dir = self.data_dir.clone();
        let redeemed = tokio::task::spawn_blocking(move || RootTicket::redeem(&data_dir, &ticket));
        if redeemed.await.unwrap_or(false) {
            return Ok(());
        }
        let why =
            format!("only root on the machine of a node can {action}; use litefs-py app there");
        Err(ApplicationError::Refused(why))
    }

    /// Records one step of an operation. A pause also waits until the application has stopped, so that the worker can change
    /// its data.
    async fn take_step(
        &self,
        name: &str,
        request: OperationRequest,
        time: Duration,
    ) -> Result<ReleaseHistory> {
        let OperationRequest { worker, mut action, ticket } = request;
        if let OperationAction::Offer(offer) = &mut action {
            self.require_root(ticket.unwrap_or_default(), "offer a definition").await?;
            offer.changes_software = true;
        }
        let deadline = Instant::now() + time;
        let is_pause = action == OperationAction::Pause;
        let worker = Worker { node: self.peers.me(), number: worker };
        let logged =
            self.leader.ask_to_operate(&Operate { name: name.to_owned(), worker, action }).await?;
        self.catch_up(logged, deadline).await?;
        let has_stopped = |all: &Applications| !all.get(name).is_some_and(Application::is_granted);
        // After a timeout, the worker asks again.
        if is_pause
            && let Ok(all) = timeout_at(deadline, self.leader.until(has_stopped)).await
            && let Some(stopped) = all.get(name)
        {
            self.guards()?.close_epoch(&stopped.options.directory).await?;
        }
        Ok(api::Applications::history(self, name))
    }

    async fn drain_member(&self, member: &str, time: Duration) -> Result<Vec<ApplicationStatus>> {
        let node = self.leader.member(member)?;
        let deadline = Instant::now() + time;
        let logged = self.leader.ask_to_drain(&Drain { node, is_drained: true }).await?;
        self.catch_up(logged, deadline).await?;
        let is_empty = |all: &Applications| {
            all.all().all(|(name, one)| one.grant_on(node).is_none() && is_settled(all, name))
        };
        let emptied = timeout_at(deadline, self.leader.until(is_empty)).await;
        emptied.map_err(|_| {
            unavailable("the applications are still moving; litefs-py app list shows them")
        })?;
        self.take_leadership_from(node, time).await?;
        Ok(self.list())
    }

    async fn undrain_member(&self, member: &str, time: Duration) -> Result<Vec<ApplicationStatus>> {
        let node = self.leader.member(member)?;
        let deadline = Instant::now() + time;
        let logged = self.leader.ask_to_drain(&Drain { node, is_drained: false }).await?;
        self.catch_up(logged, deadline).await?;
        Ok(self.list())
    }

    /// Moves the Raft leadership to another voter, if `node` has it.
    async fn take_leadership_from(&self, node: NodeId, time: Duration) -> Result<()> {
        let others = self.peers.voters_except(node);
        if self.membership.leader().ok() != Some(node) || others.is_empty() {
            return Ok(());
        }
        let asked = "litefs-py app drain";
        let handed = if node == self.peers.me() {
            self.membership.switch_over(None, asked.to_owned()).await
        } else {
            self.membership.ask_to_switch_over(node, None, asked, time).await
        };
        handed.map(drop).map_err(|error| unavailable(&error))
    }
}

impl api::Applications for ApplicationService {
    fn watch<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        time: Duration,
    ) -> BoxedFuture<'a, Result<ApplicationStatus>> {
        Box::pin(async move {
            let has_changed =
                |all: &Applications| all.get(name).is_none_or(|one| one.index > after);
            // Without a change, the answer is the present status.
            let _ = timeout(time, self.leader.until(has_changed)).await;
            self.describe(&self.leader.applications(), name)
        })
    }

    fn act<'a>(
        &'a self,
        name: &'a str,
        action: ApplicationAction,
        time: Duration,
    ) -> BoxedFuture<'a, Result<Option<ApplicationStatus>>> {
        Box::pin(self.steer(name, action, time))
    }

    fn history(&self, name: &str) -> ReleaseHistory {
        status::describe_history(&self.leader.applications(), name, &self.peers.known())
    }

    fn operations(&self) -> BTreeMap<String, OperationStatus> {
        let (all, known) = (self.leader.applications(), self.peers.known());
        all.operations()
            .map(|(name, one)| (name.clone(), status::describe_operation(one, &known)))
            .collect()
    }

    fn operate<'a>(
        &'a self,
        name: &'a str,
        request: OperationRequest,
        time: Duration,
    ) -> BoxedFuture<'a, Result<ReleaseHistory>> {
        Box::pin(self.take_step(name, request, time))
    }

    fn drain<'a>(
        &'a self,
        member: &'a str,
        time: Duration,
    ) -> BoxedFuture<'a, Result<Vec<ApplicationStatus>>> {
        Box::pin(self.drain_member(member, time))
    }

    fn undrain<'a>(
        &'a self,
        member: &'a str,
        time: Duration,
    ) -> BoxedFuture<'a, Result<Vec<ApplicationStatus>>> {
        Box::pin(self.undrain_member(member, time))
    }

    fn report<'a>(
        &'a self,
        name: &'a str,
        report: GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer>> {
        Box::pin(async move { self.guards()?.report(name, report).await })
    }

    fn barrier<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<()>> {
        Box::pin(async move { self.guards()?.barrier(name).await })
    }

    fn settle(&self, request: SettleRequest) -> BoxedFuture<'_, Result<Settled>> {
        Box::pin(async move { self.guards()?.write_behind.settle(request).await })
    }

    fn log<'a>(
        &'a self,
        name: &'a str,
        member: Option<&'a str>,
        request: LogRequest,
    ) -> BoxedFuture<'a, Result<ApplicationLog>> {
        Box::pin(async move {
            let node = member.map_or(Ok(self.peers.me()), |member| self.leader.member(member))?;
            read_log(&self.peers, node, NamedLogRequest { name: name.to_owned(), request }).await
        })
    }

    fn approvals(&self) -> BoxedFuture<'_, Result<Approvals>> {
        Box::pin(self.approvals.present())
    }

    fn withdraw(
        &self,
        name: String,
        revision: u64,
        ticket: String,
    ) -> BoxedFuture<'_, Result<Approvals>> {
        Box::pin(async move {
            self.require_root(ticket, "remove an application").await?;
            self.approvals.withdraw(name, revision).await
        })
    }

    fn connect<'a>(
        &'a self,
        name: &'a str,
        request: TunnelRequest,
    ) -> BoxedFuture<'a, Result<Tunnel>> {
        Box::pin(tunnels::open(&self.leader, &self.spares, name, request))
    }

    fn restart<'a>(
        &'a self,
        name: &'a str,
        time: Duration,
    ) -> BoxedFuture<'a, Result<ApplicationStatus>> {
        Box::pin(async move {
            let deadline = Instant::now() + time;
            for (request, node) in RestartRequest::for_instances(&self.leader, name, time)? {
                if node == self.peers.me() {
                    self.restart_here(&request).await?;
                } else {
                    request.send(&self.leader, node).await?;
                }
            }
            let settled = self.leader.until(|all| is_settled(all, name));
            let all = timeout_at(deadline, settled).await;
            self.describe(&all.unwrap_or_else(|_| self.leader.applications()), name)
        })
    }

    fn exec<'a>(
        &'a self,
        name: &'a str,
        epoch: u64,
        ticket: &'a str,
    ) -> BoxedFuture<'a, Result<Box<dyn ByteStream>>> {
        let ticket = ticket.to_owned();
        Box::pin(async move {
            self.require_root(ticket, "run a command").await?;
            exec::open(&self.leader, name, epoch).await
        })
    }
}

impl StreamHandler for ApplicationService {
    fn accept(&self, _from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(guards) = self.guards.get() {
                // The other side sees that the connection has ended, which is all that it needs to know.
                let _ = tunnels::serve(&self.leader, guards, connection).await;
            }
        })
    }
}
