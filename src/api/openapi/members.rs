//! Describes members, tokens and the CA.

use serde_json::{Value, json};

use super::operation::{Operation, Paths, path_parameters, timeout};
use crate::access::Access;
use crate::answer::ErrorBody;
use crate::members::{AddBody, AddressBody, TokenBody, WitnessBody};
use litefs_py_base::engine::MemberStatus;
use litefs_py_base::members::Told;

/// The method, path, operation id, summary and body of an operation.
type Change = (&'static str, &'static str, &'static str, &'static str, Option<Value>);

pub fn describe(paths: &mut Paths) {
    let members = paths.schema::<MemberStatus>();
    paths.add(Operation {
        path: "/members",
        method: "get",
        id: "members".to_owned(),
        summary: "The members, as this node sees them",
        access: Access::Read,
        parameters: Vec::new(),
        body: None,
        answers: vec![(200, "The members.", Some(json!({"type": "array", "items": members})))],
    });
    let add = paths.schema::<AddBody>();
    let token = paths.schema::<TokenBody>();
    let address = paths.schema::<AddressBody>();
    let witness = paths.schema::<WitnessBody>();
    let changes: [Change; 13] = [
        ("post", "/members", "add_member", "Add a node that has a certificate already", Some(add)),
        (
            "delete",
            "/members/{name}",
            "remove_member",
            "Remove a node, whether it is running or not",
            None,
        ),
        ("post", "/members/{name}/promote", "promote_member", "Make a learner a voter", None),
        ("post", "/members/{name}/demote", "demote_member", "Make a voter a learner", None),
        (
            "post",
            "/members/{name}/address",
            "set_member_address",
            "Change a node's address",
            Some(address),
        ),
        ("post", "/witness", "add_witness", "Add a witness, or change its address", Some(witness)),
        ("delete", "/witness", "remove_witness", "Remove the witness", None),
        ("get", "/tokens", "tokens", "The tokens, without their secrets", None),
        ("post", "/tokens", "create_token", "Create a token that lets one node join", Some(token)),
        ("delete", "/tokens/{id}", "revoke_token", "Revoke a token", None),
        (
            "get",
            "/ca",
            "ca",
            "The progress of a CA rotation, and the members that it waits for",
            None,
        ),
        ("post", "/ca/rotate", "rotate_ca", "Replace the CA while the cluster runs", None),
        (
            "post",
            "/files/upgrade",
            "upgrade_files",
            "Upgrade the tree to format 2; repeat the request until it answers done",
            None,
        ),
    ];
    for (method, path, id, summary, body) in changes {
        let told = paths.schema::<Told>();
        let error = paths.schema::<ErrorBody<'static>>();
        let refused = |code, why| (code, why, Some(error.clone()));
        paths.add(Operation {
            path,
            method,
            id: id.to_owned(),
            summary,
            access: Access::Change,
            parameters: path_parameters(path).into_iter().chain([timeout()]).collect(),
            body,
            answers: vec![
                (200, "The request is complete.", Some(told.clone())),
                (202, "The change was accepted, and continues in the background.", Some(told)),
                refused(404, "There is no such member or token."),
                refused(409, "The name exists already, the change was made before, or another change is in progress."),
                refused(412, "The change is unsafe in the cluster's present state; nothing was changed."),
                refused(503, "There is no leader or no quorum."),
            ],
        });
    }
}
