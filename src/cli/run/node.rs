//! The node's API, as a guard uses it.

use std::io;
use std::net::IpAddr;

use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::client::{Address, Answer, Client, READ_TIMEOUT};
use crate::{Exit, Failure};
use litefs_py_base::applications::{
    ApplicationError, ApplicationStatus, CHUNKED_TUNNEL, GuardAnswer, GuardReport, SettleRequest,
    Settled,
};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_guard::Node;
use litefs_py_mesh::output_gate::{Counters, counters_path};
use litefs_py_mesh::relay::Side;

/// The node's API, for one application.
pub struct ApiNode {
    pub client: Client,
    pub path: String,
}

impl ApiNode {
    fn read<T: DeserializeOwned>(
        &self,
        answer: Result<Answer, Failure>,
    ) -> Result<T, ApplicationError> {
        let answer = answer.map_err(|failure| ApplicationError::Unavailable(failure.message))?;
        answer.read(&self.client.address).map_err(|failure| match failure.exit {
            Exit::TryAgain | Exit::Software => ApplicationError::Unavailable(answer.message()),
            Exit::NoInput => ApplicationError::Refused(
                "this node runs a version of litefs-py that has no applications; upgrade all members first".into(),
            ),
            _ => ApplicationError::Refused(answer.message()),
        })
    }
}

impl Node for ApiNode {
    fn report<'a>(
        &'a self,
        report: &'a GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer, ApplicationError>> {
        Box::pin(async move {
            let body = serde_json::to_string(report).ok();
            let path = format!("{}/reports", self.path);
            self.read(self.client.ask(Method::POST, &path, body, READ_TIMEOUT).await)
        })
    }

    fn counters(&self, epoch: u64) -> io::Result<Counters> {
        match &self.client.address {
            Address::Socket(socket) => Counters::open(&counters_path(socket, epoch)),
            Address::Tcp(_) => {
                Err(io::Error::other("the guard does not use the node's Unix socket"))
            }
        }
    }

    fn settle(&self, request: SettleRequest) -> BoxedFuture<'_, Result<Settled, ApplicationError>> {
        Box::pin(async move {
            let body = serde_json::to_string(&request).ok();
            let path = format!("{}/syncs", self.path);
            self.read(self.client.ask(Method::POST, &path, body, READ_TIMEOUT).await)
        })
    }

    fn watch(&self, after: u64) -> BoxedFuture<'_, Result<ApplicationStatus, ApplicationError>> {
        Box::pin(async move {
            let path = format!("{}?after={after}", self.path);
            self.read(self.client.ask(Method::GET, &path, None, READ_TIMEOUT).await)
        })
    }

    fn other<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxedFuture<'a, Result<Option<ApplicationStatus>, ApplicationError>> {
        Box::pin(async move {
            match self
                .client
                .ask(Method::GET, &format!("/applications/{name}"), None, READ_TIMEOUT)
                .await
            {
                Ok(answer) if answer.code == StatusCode::NOT_FOUND => Ok(None),
                answer => self.read(answer).map(Some),
            }
        })
    }

    fn connect(
        &self,
        epoch: u64,
        port: usize,
        client: IpAddr,
    ) -> BoxedFuture<'_, Result<Side, ApplicationError>> {
        Box::pin(async move {
            let path = format!("{}/connections?epoch={epoch}&port={port}", self.path);
            let upgraded = self.client.upgrade(&path, CHUNKED_TUNNEL, Some(client)).await;
            let tunnel =
                upgraded.map_err(|failure| ApplicationError::Unavailable(failure.message))?;
            Ok(Side::tunnel(tunnel))
        })
    }
}
