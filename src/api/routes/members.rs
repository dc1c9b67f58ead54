//! The routes for members, the witness, tokens and the CA.

use super::parameter::Parameter;
use super::route::Route;
use crate::access::Access;
use crate::members::{self, AddBody, AddressBody, TokenBody, WitnessBody};
use litefs_py_base::engine::MemberStatus;
use litefs_py_base::members::Told;

pub fn routes() -> Vec<Route> {
    let list = Route::get("/members", members::list)
        .named("members", "The members, as this node sees them")
        .access(Access::Read)
        .answer::<Vec<MemberStatus>>(200, "The members.");
    let requests = [
        Route::post("/members", members::add)
            .named("add_member", "Add a node that has a certificate already")
            .body::<AddBody>(),
        Route::delete("/members/{name}", members::remove)
            .named("remove_member", "Remove a node, whether it is running or not"),
        Route::post("/members/{name}/promote", members::promote)
            .named("promote_member", "Make a learner a voter"),
        Route::post("/members/{name}/demote", members::demote)
            .named("demote_member", "Make a voter a learner"),
        Route::post("/members/{name}/address", members::set_address)
            .named("set_member_address", "Change a node's address")
            .body::<AddressBody>(),
        Route::post("/witness", members::add_witness)
            .named("add_witness", "Add a witness, or change its address")
            .body::<WitnessBody>(),
        Route::delete("/witness", members::remove_witness)
            .named("remove_witness", "Remove the witness"),
        Route::get("/tokens", members::tokens).named("tokens", "The tokens, without their secrets"),
        Route::post("/tokens", members::create_token)
            .named("create_token", "Create a token that lets one node join")
            .body::<TokenBody>(),
        Route::delete("/tokens/{id}", members::revoke_token)
            .named("revoke_token", "Revoke a token"),
        Route::get("/ca", members::ca)
            .named("ca", "The progress of a CA rotation, and the members that it waits for"),
        Route::post("/ca/rotate", members::rotate_ca)
            .named("rotate_ca", "Replace the CA while the cluster runs"),
        Route::post("/files/upgrade", members::upgrade_files).named(
            "upgrade_files",
            "Pack and rebuild an old tree; repeat the request until it answers done",
        ),
    ];
    [list].into_iter().chain(requests.map(answered_by_leader)).collect()
}

fn answered_by_leader(route: Route) -> Route {
    let conflict =
        "The name exists already, the change was made before, or another change is in progress.";
    route
        .parameter(Parameter::timeout())
        .answer::<Told>(200, "The request is complete.")
        .answer::<Told>(202, "The change was accepted, and continues in the background.")
        .error(404, "There is no such member or token.")
        .error(409, conflict)
        .error(412, "The change is unsafe in the cluster's present state; nothing was changed.")
        .error(503, "There is no leader or no quorum.")
}
