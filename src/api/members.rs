//! The HTTP requests that show and change who belongs to the cluster.
//!
//! They cover the members, the *witness* (a third voter without data, for a cluster of two), the tokens with which new
//! nodes join, and the CA that signs the nodes' certificates. `UpgradeFiles` is here too, because the leader also
//! carries it out. It converts the *tree*, the internal database that stores the ordinary files, to the present format.
//!
//! Any node takes these requests. All but the list of members become a [`MemberRequest`], which the node sends to the
//! Raft leader. [`Told`] is the leader's answer: an enum with a variant for each kind of result, such as a new token.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::field::Timeout;
use crate::request::requests;
use litefs_py_base::engine::MemberStatus;
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_config::{DurationText, parse_duration};

/// How long a token is valid by default.
const TTL_DEFAULT: Duration = Duration::from_hours(24);

/// The status codes of the requests that the leader answers.
const BY_LEADER: [(u16, &str); 6] = [
    (200, "The request is complete."),
    (202, "The change was accepted, and continues in the background."),
    (404, "There is no such member or token."),
    (409, "The name exists already, the change was made before, or another change is in progress."),
    (412, "The change is unsafe in the cluster's present state; nothing was changed."),
    (503, "There is no leader or no quorum."),
];

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"] + SHARED_STATUSES;
// `Operator` access needs a token or the Unix socket. `[] + BY_LEADER` means that the statuses are only the shared ones.
requests! {
    /// The members, as this node sees them
    ListMembers = members: GET "/members", Read {} => Vec<MemberStatus> [200: "The members."];

    /// Add a node that has a certificate already
    AddMember = add_member: POST "/members", Operator { body: Json<AddBody>, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Remove a node, whether it is running or not
    RemoveMember = remove_member: DELETE "/members/{name}", Operator { name: String, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Make a learner a voter
    PromoteMember = promote_member: POST "/members/{name}/promote", Operator { name: String, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Make a voter a learner
    DemoteMember = demote_member: POST "/members/{name}/demote", Operator { name: String, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Change a node's address
    SetMemberAddress = set_member_address: POST "/members/{name}/address", Operator { name: String, body: Json<AddressBody>, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Add a witness, or change its address
    AddWitness = add_witness: POST "/witness", Operator { body: Json<WitnessBody>, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Remove the witness
    RemoveWitness = remove_witness: DELETE "/witness", Operator { timeout: Timeout } => Told [] + BY_LEADER;

    /// The tokens, without their secrets
    ListTokens = tokens: GET "/tokens", Operator { timeout: Timeout } => Told [] + BY_LEADER;

    /// Create a token that lets one node join
    CreateToken = create_token: POST "/tokens", Operator { body: Json<TokenBody>, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// Revoke a token
    RevokeToken = revoke_token: DELETE "/tokens/{id}", Operator { id: String, timeout: Timeout }
        => Told [] + BY_LEADER;

    /// The progress of a CA rotation, and the members that it waits for
    GetCaStatus = ca: GET "/ca", Operator { timeout: Timeout } => Told [] + BY_LEADER;

    /// Replace the CA while the cluster runs
    RotateCa = rotate_ca: POST "/ca/rotate", Operator { timeout: Timeout } => Told [] + BY_LEADER;

    /// Pack and rebuild an old tree; repeat the request until it answers done
    UpgradeFiles = upgrade_files: POST "/files/upgrade", Operator { timeout: Timeout } => Told [] + BY_LEADER;
}

// The body of `POST /members`.
#[derive(Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddBody {
    pub name: String,
    pub address: String,
    #[serde(default)]
    pub learner: bool,
}

// The body of `POST /members/{name}/address`.
#[derive(Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddressBody {
    pub address: String,
}

// The body of `POST /witness`.
#[derive(Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WitnessBody {
    pub address: String,
    /// The token that `litefs-py witness` prints.
    pub token: String,
}

// The body of `POST /tokens`.
#[derive(Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenBody {
    #[serde(default)]
    pub learner: bool,
    /// How long the token is valid, such as `2h`.
    #[schemars(with = "Option<DurationText>")]
    pub ttl: Option<String>,
}

async fn members(_: ListMembers, context: Context) -> Outcome<Vec<MemberStatus>> {
    Ok(context.node.engine.status().members)
}

async fn add_member(request: AddMember, context: Context) -> Outcome<Reply<Told>> {
    let Json(AddBody { name, address, learner }) = request.body;
    ask_leader(context, request.timeout, MemberRequest::Add { name, address, learner }).await
}

async fn remove_member(request: RemoveMember, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::Remove { name: request.name }).await
}

async fn promote_member(request: PromoteMember, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::Promote { name: request.name }).await
}

async fn demote_member(request: DemoteMember, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::Demote { name: request.name }).await
}

async fn set_member_address(request: SetMemberAddress, context: Context) -> Outcome<Reply<Told>> {
    let Json(AddressBody { address }) = request.body;
    ask_leader(context, request.timeout, MemberRequest::SetAddress { name: request.name, address })
        .await
}

async fn add_witness(request: AddWitness, context: Context) -> Outcome<Reply<Told>> {
    let Json(WitnessBody { address, token }) = request.body;
    ask_leader(context, request.timeout, MemberRequest::AddWitness { address, token }).await
}

async fn remove_witness(request: RemoveWitness, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::RemoveWitness).await
}

async fn tokens(request: ListTokens, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::ListTokens).await
}

async fn create_token(request: CreateToken, context: Context) -> Outcome<Reply<Told>> {
    let Json(TokenBody { learner, ttl }) = request.body;
    let ttl = ttl.as_deref().map_or(Ok(TTL_DEFAULT), parse_duration);
    let ttl_seconds = ttl.map_err(|why| Rejection::bad_request(format!("ttl: {why}")))?.as_secs();
    ask_leader(context, request.timeout, MemberRequest::CreateToken { learner, ttl_seconds }).await
}

async fn revoke_token(request: RevokeToken, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::RevokeToken { id: request.id }).await
}

async fn ca(request: GetCaStatus, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::CaStatus).await
}

async fn rotate_ca(request: RotateCa, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::RotateCa).await
}

async fn upgrade_files(request: UpgradeFiles, context: Context) -> Outcome<Reply<Told>> {
    ask_leader(context, request.timeout, MemberRequest::UpgradeFiles).await
}

/// Sends a request to the leader, and chooses the status code for its answer.
async fn ask_leader(
    context: Context,
    timeout: Timeout,
    request: MemberRequest,
) -> Outcome<Reply<Told>> {
    let answer =
        context.node.engine.administer(request, timeout.0).await.map_err(|why| match why {
            MemberRefusal::Unknown(_) => Rejection::new(StatusCode::NOT_FOUND, why),
            MemberRefusal::Conflict(_) => Rejection::new(StatusCode::CONFLICT, why),
            MemberRefusal::Refused(_) => Rejection::refused(why),
            MemberRefusal::NoLeader(_) | MemberRefusal::Unavailable(_) => {
                Rejection::unavailable(why)
            }
        })?;
    Ok(Reply::with_progress(matches!(answer, Told::Accepted { .. }), answer))
}
