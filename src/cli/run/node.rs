//! Implements the interface through which a guard, the supervisor of an application, talks to its node, over the HTTP
//! API.

use std::io;
use std::net::IpAddr;

use hyper::StatusCode;
use serde::de::DeserializeOwned;

use crate::Failure;
use litefs_py_api::requests::{
    AwaitCommits, ConnectToInstance, GetApplication, Json, ReportInstance, SettleChanges,
};
use litefs_py_api::{Address, Client, ClientError, READ_TIMEOUT};
use litefs_py_api::{Received, Request};
use litefs_py_base::applications::{
    ApplicationError, ApplicationStatus, CHUNKED_TUNNEL, GuardAnswer, GuardReport, SettleRequest,
    Settled,
};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_guard::Node;
use litefs_py_mesh::output_gate::{CountersReader, counters_path};
use litefs_py_mesh::relay::Side;

/// A client of the node's API, for the guard of the application `name`.
pub struct ApiNode {
    pub client: Client,
    pub name: String,
}

impl ApiNode {
    /// Sends a request, and sorts a failure into an unknown application, a temporary failure, or a refusal.
    async fn send<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: R,
    ) -> Result<R::Answer, ApplicationError> {
        let received = self.client.receive_within(&request, READ_TIMEOUT).await;
        received.and_then(Received::decode).map_err(|error| match error {
            ClientError::Refused { code: StatusCode::NOT_FOUND, message, .. } => {
                ApplicationError::Unknown(message)
            }
            ClientError::Refused { code, message, .. }
                if code.is_server_error() || code == StatusCode::REQUEST_TIMEOUT =>
            {
                ApplicationError::Unavailable(message)
            }
            ClientError::Refused { message, .. } => ApplicationError::Refused(message),
            error => ApplicationError::Unavailable(Failure::from(error).message),
        })
    }
}

impl Node for ApiNode {
    fn report<'a>(
        &'a self,
        report: &'a GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer, ApplicationError>> {
        Box::pin(self.send(ReportInstance { name: self.name.clone(), body: Json(report.clone()) }))
    }

    fn counters(&self, epoch: u64) -> io::Result<CountersReader> {
        match &self.client.address {
            Address::Socket(socket) => CountersReader::open(&counters_path(socket, epoch)),
            Address::Tcp(_) => {
                Err(io::Error::other("the guard does not use the node's Unix socket"))
            }
        }
    }

    fn settle(&self, request: SettleRequest) -> BoxedFuture<'_, Result<Settled, ApplicationError>> {
        Box::pin(self.send(SettleChanges { name: self.name.clone(), body: Json(request) }))
    }

    fn watch(&self, after: u64) -> BoxedFuture<'_, Result<ApplicationStatus, ApplicationError>> {
        Box::pin(self.send(GetApplication { name: self.name.clone(), after: Some(after) }))
    }

    fn application_status<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxedFuture<'a, Result<Option<ApplicationStatus>, ApplicationError>> {
        Box::pin(async move {
            match self.send(GetApplication { name: name.to_owned(), after: None }).await {
                Err(ApplicationError::Unknown(_)) => Ok(None),
                status => status.map(Some),
            }
        })
    }

    fn barrier(&self) -> BoxedFuture<'_, Result<(), ApplicationError>> {
        Box::pin(self.send(AwaitCommits { name: self.name.clone() }))
    }

    fn connect(
        &self,
        epoch: u64,
        port: usize,
        client: IpAddr,
    ) -> BoxedFuture<'_, Result<Side, ApplicationError>> {
        Box::pin(async move {
            let request =
                ConnectToInstance { name: self.name.clone(), epoch, port: Some(port as u64) };
            let upgraded = self.client.upgrade(&request, CHUNKED_TUNNEL, Some(client)).await;
            let tunnel = upgraded
                .map_err(|error| ApplicationError::Unavailable(Failure::from(error).message))?;
            Ok(Side::tunnel(tunnel))
        })
    }
}
