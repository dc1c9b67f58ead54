//! The entry point for all requests about applications, from the HTTP API and from other nodes.
//!
//! A *guard* is the process that supervises an application on one machine. It runs an *instance* while its node has a
//! *grant* from the Raft leader, and the *epoch* is the number of that grant. An *operation* is an update, a rollback
//! or a restore, which a *worker* process carries out in steps.
//!
//! Most requests of operators take the same way:
//!
//! 1. The [`Coordinator`] sends the request to the leader, which commits a log entry.
//! 2. This node waits until it has applied that entry ([`ApplicationService::until_applied`]).
//! 3. It waits until the application has finished starting, stopping or moving ([`is_at_rest`]), and returns its status.
//!
//! The requests of guards go to [`Guards`], and [`drain`] empties a member of its applications. [`Applications`] is the
//! replicated state, and `api::Applications` the API's trait.

mod drain;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use super::coordinator::Coordinator;
use super::describe::{describe_application, describe_history, describe_operation};
use super::guards::Guards;
use super::leadership::follow_writes;
use super::logs::{NamedLogRequest, read_log};
use super::messages::{ActionRequest, ChangeCommitted, StepRequest, unavailable};
use super::restart::RestartRequest;
use super::reverting::revert_abandoned;
use super::spare_connections::SpareConnections;
use super::{exec, tunnels};
use crate::approvals::ApprovalStore;
use crate::health::HealthView;
use crate::parts::NodeContext;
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
use litefs_py_files::Files;
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Worker};
use litefs_py_mesh::{Connection, HandlerError, StreamHandler};

type Result<T> = std::result::Result<T, ApplicationError>;

/// Implements the API's trait for applications, and accepts the tunnels that other nodes open to local instances.
pub struct ApplicationService {
    context: Arc<NodeContext>,
    coordinator: Arc<Coordinator>,
    /// The records by which root has allowed all machines to run an application.
    approvals: Arc<ApprovalStore>,
    /// Idle connections to the other nodes, for forwarding clients without a handshake.
    spares: Arc<SpareConnections>,
    /// The local guards. They are set when the mount is up, and their requests are refused until then.
    guards: OnceLock<Guards>,
}

/// Whether the application has reached a state that may last, so that a command need not wait any longer.
fn is_at_rest(applications: &Applications, name: &str) -> bool {
    let Some(application) = applications.get(name) else { return true };
    // An application that runs on every machine has an instance on each, of which one is the *active* one. It is at rest
    // when no instance is changing, and the active role is not on its way to another machine.
    if let Some(instances) = applications.instance_statuses(name) {
        // The holder is the active instance's node, and `must_give_up_grant` says that it is giving that role up.
        let is_active_role_moving =
            application.must_give_up_grant() || application.holder().is_none();
        let awaits_active =
            application.state() == ApplicationState::Running && is_active_role_moving;
        return !awaits_active && !instances.values().any(InstanceStatus::is_changing);
    }
    match application.state() {
        ApplicationState::Running | ApplicationState::Stopped | ApplicationState::Failed => true,
        // It waits for a machine. That lasts if there is none that could run it.
        ApplicationState::Waiting => application.candidates().next().is_none(),
        ApplicationState::Starting | ApplicationState::Stopping => false,
    }
}

impl ApplicationService {
    /// Creates the service and starts its background tasks. They begin before the mount is up, so that the coordinator
    /// sees the moment of this node's election, from which a new leader counts the leases of all grants.
    pub fn start(
        context: &Arc<NodeContext>,
        health: &Arc<HealthView>,
        approvals: &Arc<ApprovalStore>,
    ) -> Arc<Self> {
        let coordinator = Coordinator::new(context, health);
        context.tasks.spawn(Arc::clone(&coordinator).run());
        // This task moves the Raft leadership to the node whose application writes most.
        context.tasks.spawn(follow_writes(Arc::clone(&coordinator)));
        let spares = Arc::<SpareConnections>::default();
        context.tasks.spawn(Arc::clone(&spares).run(Arc::clone(&coordinator)));
        Arc::new(Self {
            coordinator,
            spares,
            context: Arc::clone(context),
            approvals: Arc::clone(approvals),
            guards: OnceLock::new(),
        })
    }

    /// Begins to accept the reports of guards. If `is_new_mount`, instances have lost the files that they had open under
    /// the previous daemon, and are told to end.
    pub fn admit_guards(&self, context: &Arc<NodeContext>, files: Arc<Files>, is_new_mount: bool) {
        self.guards.get_or_init(|| Guards::new(context, &self.coordinator, files, is_new_mount));
        // This task undoes each operation whose worker has died halfway. That needs the mount.
        context.tasks.spawn(revert_abandoned(
            Arc::clone(&self.coordinator),
            context.config.api.socket.clone(),
        ));
    }

    /// Tells the instances on this machine to stop, and waits until their grants are released. It is called before the
    /// mount ends.
    pub async fn stop_instances(&self) {
        if let Some(guards) = self.guards.get() {
            guards.stop_instances().await;
        }
    }

    pub fn list(&self) -> Vec<ApplicationStatus> {
        let applications = self.coordinator.applications();
        let members = self.context.peers.member_list();
        applications
            .all()
            .map(|(name, application)| {
                describe_application(&applications, name, application, &members, self.port_of(name))
            })
            .collect()
    }

    /// The names of the *drained* members, which an operator has emptied of applications, as for maintenance.
    pub fn drained(&self) -> Vec<String> {
        let applications = self.coordinator.applications();
        let member_list = self.context.peers.member_list();
        applications
            .drained()
            .iter()
            .filter_map(|node| Some(member_list.members.get(node)?.name.clone()))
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
        self.coordinator.answer(request).await
    }

    /// Restarts an instance that runs on this machine.
    pub async fn restart_here(&self, request: &RestartRequest) -> Result<()> {
        request.carry_out(&self.coordinator, self.guards()?).await
    }

    /// Records a step of an operation that another node has sent to this one as its leader.
    pub async fn operate_as_leader(&self, request: &StepRequest) -> Result<ChangeCommitted> {
        self.coordinator.handle_operation_step(request).await
    }

    fn port_of(&self, name: &str) -> Option<u16> {
        self.guards.get()?.port_of(name)
    }

    fn guards(&self) -> Result<&Guards> {
        self.guards.get().ok_or_else(|| unavailable("the node is starting"))
    }

    fn describe(&self, applications: &Applications, name: &str) -> Result<ApplicationStatus> {
        let application =
            applications.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        Ok(describe_application(
            applications,
            name,
            application,
            &self.context.peers.member_list(),
            self.port_of(name),
        ))
    }

    /// Waits until this node has applied the change that the leader has confirmed.
    async fn until_applied(&self, committed: ChangeCommitted, deadline: Instant) -> Result<()> {
        let ChangeCommitted::Done { index } = committed;
        let mut applied = self.context.databases.applied();
        let reached = timeout_at(deadline, applied.wait_for(|entry| entry.index >= index)).await;
        reached.map(drop).map_err(|_| unavailable("this node is behind its leader"))
    }

    /// Carries out an operator's action, and waits up to `wait_max` for the application to come to rest. Returns its
    /// status, or `None` if the action has removed it from the cluster.
    async fn run_action(
        &self,
        name: &str,
        action: ApplicationAction,
        wait_max: Duration,
    ) -> Result<Option<ApplicationStatus>> {
        let deadline = Instant::now() + wait_max;
        let committed =
            self.coordinator.send_action(&ActionRequest { name: name.to_owned(), action }).await?;
        self.until_applied(committed, deadline).await?;
        let at_rest = self.coordinator.until(|applications| is_at_rest(applications, name));
        // After a timeout, the returned status shows the progress.
        let _ = timeout_at(deadline, at_rest).await;
        let applications = self.coordinator.applications();
        // The operator may go on to change the files of a stopped application. So make sure that no delayed write of its
        // last instance can still be committed.
        if let Some(application) = applications.get(name)
            && application.goal == Goal::Stop
            && !application.is_granted()
        {
            self.guards()?.refuse_late_writes(&application.options.directory).await?;
        }
        Ok(self.describe(&applications, name).ok())
    }

    /// Fails unless root has issued this ticket, which is a file with a secret name in the data directory. Access to
    /// the API must not be enough to run code as root.
    async fn require_root(&self, ticket: String, action: &str) -> Result<()> {
        let data_dir = self.context.config.data_dir.clone();
        let redeemed = tokio::task::spawn_blocking(move || RootTicket::redeem(&data_dir, &ticket));
        if redeemed.await.unwrap_or(false) {
            return Ok(());
        }
        let why =
            format!("only root on the machine of a node can {action}; use litefs-py app there");
        Err(ApplicationError::Refused(why))
    }

    /// Records one step of an operation, for its worker. The step `Pause` stops the application. It also waits until
    /// that has happened, so that the worker can change the application's data.
    async fn commit_operation_step(
        &self,
        name: &str,
        request: OperationRequest,
        wait_max: Duration,
    ) -> Result<ReleaseHistory> {
        let OperationRequest { worker, mut action, ticket } = request;
        // An *offer* proposes a new definition of the application (its options, files and images) for all machines to
        // run.
        if let OperationAction::Offer(offer) = &mut action {
            self.require_root(ticket.unwrap_or_default(), "offer a definition").await?;
            // Each offer counts as a change of the software, because any new release may change the data.
            offer.changes_software = true;
        }
        let deadline = Instant::now() + wait_max;
        let is_pause = action == OperationAction::Pause;
        let worker = Worker { node: self.context.peers.own_id(), number: worker };
        let committed = self
            .coordinator
            .send_operation_step(&StepRequest { name: name.to_owned(), worker, action })
            .await?;
        self.until_applied(committed, deadline).await?;
        let has_stopped = |applications: &Applications| {
            !applications.get(name).is_some_and(Application::is_granted)
        };
        // Once the application has stopped, shut out the delayed writes of its last instance. After a timeout, the
        // worker asks again.
        if is_pause
            && let Ok(applications) =
                timeout_at(deadline, self.coordinator.until(has_stopped)).await
            && let Some(stopped) = applications.get(name)
        {
            self.guards()?.refuse_late_writes(&stopped.options.directory).await?;
        }
        Ok(api::Applications::history(self, name))
    }
}

impl api::Applications for ApplicationService {
    /// A long poll: returns the status once a log entry with an index above `after` has changed the application.
    fn watch<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<ApplicationStatus>> {
        Box::pin(async move {
            let has_changed = |applications: &Applications| {
                applications.get(name).is_none_or(|application| application.index > after)
            };
            // Without a change, the answer is the present status.
            let _ = timeout(wait_max, self.coordinator.until(has_changed)).await;
            self.describe(&self.coordinator.applications(), name)
        })
    }

    fn apply_action<'a>(
        &'a self,
        name: &'a str,
        action: ApplicationAction,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<Option<ApplicationStatus>>> {
        Box::pin(self.run_action(name, action, wait_max))
    }

    fn history(&self, name: &str) -> ReleaseHistory {
        describe_history(&self.coordinator.applications(), name, &self.context.peers.member_list())
    }

    fn operations(&self) -> BTreeMap<String, OperationStatus> {
        let applications = self.coordinator.applications();
        let members = self.context.peers.member_list();
        applications
            .operations()
            .map(|(name, operation)| (name.clone(), describe_operation(operation, &members)))
            .collect()
    }

    fn record_operation_step<'a>(
        &'a self,
        name: &'a str,
        request: OperationRequest,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<ReleaseHistory>> {
        Box::pin(self.commit_operation_step(name, request, wait_max))
    }

    fn drain<'a>(
        &'a self,
        member: &'a str,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<Vec<ApplicationStatus>>> {
        Box::pin(self.drain_member(member, wait_max))
    }

    fn undrain<'a>(
        &'a self,
        member: &'a str,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<Vec<ApplicationStatus>>> {
        Box::pin(self.undrain_member(member, wait_max))
    }

    fn take_guard_report<'a>(
        &'a self,
        name: &'a str,
        report: GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer>> {
        Box::pin(async move { self.guards()?.report(name, report).await })
    }

    /// Waits until this node has applied all commits in the application's directory. A guard asks before it admits a
    /// client.
    fn barrier<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<()>> {
        Box::pin(async move { self.guards()?.barrier(name).await })
    }

    /// Waits until a quorum has an application's changes. With write-behind, a guard asks before it passes an answer on.
    fn await_quorum(&self, request: SettleRequest) -> BoxedFuture<'_, Result<Settled>> {
        Box::pin(async move { self.guards()?.write_behind.settle(request).await })
    }

    fn log<'a>(
        &'a self,
        name: &'a str,
        member: Option<&'a str>,
        request: LogRequest,
    ) -> BoxedFuture<'a, Result<ApplicationLog>> {
        Box::pin(async move {
            let node = match member {
                Some(member) => self.coordinator.member(member)?,
                None => self.context.peers.own_id(),
            };
            read_log(&self.context.peers, node, NamedLogRequest { name: name.to_owned(), request })
                .await
        })
    }

    fn approvals(&self) -> BoxedFuture<'_, Result<Approvals>> {
        Box::pin(self.approvals.present())
    }

    /// Withdraws root's approval of an application, which removes it from all machines.
    fn withdraw_approval(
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

    /// Opens a tunnel for a client of a local guard, to the machine that runs the application.
    fn connect<'a>(
        &'a self,
        name: &'a str,
        request: TunnelRequest,
    ) -> BoxedFuture<'a, Result<Tunnel>> {
        Box::pin(tunnels::open(&self.coordinator, &self.spares, name, request))
    }

    fn restart<'a>(
        &'a self,
        name: &'a str,
        wait_max: Duration,
    ) -> BoxedFuture<'a, Result<ApplicationStatus>> {
        Box::pin(async move {
            let deadline = Instant::now() + wait_max;
            for (request, node) in RestartRequest::for_instances(&self.coordinator, name, wait_max)?
            {
                if node == self.context.peers.own_id() {
                    self.restart_here(&request).await?;
                } else {
                    request.send(&self.coordinator, node).await?;
                }
            }
            let at_rest = self.coordinator.until(|applications| is_at_rest(applications, name));
            // After a timeout, the returned status shows the progress.
            let reached = timeout_at(deadline, at_rest).await;
            self.describe(&reached.unwrap_or_else(|_| self.coordinator.applications()), name)
        })
    }

    /// Opens a connection for `litefs-py app exec`, which runs a command in the instance of `epoch`.
    fn exec<'a>(
        &'a self,
        name: &'a str,
        epoch: u64,
        ticket: &'a str,
    ) -> BoxedFuture<'a, Result<Box<dyn ByteStream>>> {
        let ticket = ticket.to_owned();
        Box::pin(async move {
            self.require_root(ticket, "run a command").await?;
            exec::open(&self.coordinator, name, epoch).await
        })
    }
}

impl StreamHandler for ApplicationService {
    fn accept(&self, _from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(guards) = self.guards.get() {
                // The other side sees that the connection has ended, which is all that it needs to know.
                let _ = tunnels::serve(&self.coordinator, guards, connection).await;
            }
        })
    }
}
