//! The REST entry point of every member. It serves the member-level paths and forwards the rest to the leader.

use super::Member;
use super::group::{MemberInfo, with_scheme};
use crate::config::{ANNOUNCED_HASH, ANNOUNCED_VERSION};
use crate::http;
use diagnostics::profile;
use executor::Class;
use net::input::{Input, Query};
use net::{HttpHandler, HttpRequest, HttpResponse, NetMetrics};
use pd_core::raft::MemberRole;
use proto::memberpb::{ForwardedHttpRequest, MemberAction, MemberRequest, MembersClient};
use proto::rpc::{CallContext, Code, LocalFuture, Status};
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// A member silent for this long is reported as unhealthy.
pub(super) const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct RestHandler {
    pub(crate) member: Rc<Member>,
    pub(crate) net: Rc<NetMetrics>,
}

impl HttpHandler for RestHandler {
    fn handle(&self, mut request: HttpRequest) -> LocalFuture<HttpResponse> {
        let (member, net) = (Rc::clone(&self.member), Rc::clone(&self.net));
        Box::pin(async move {
            if request.method == "GET" && request.path == "/metrics" {
                // A route without inputs refuses nothing.
                let warnings = Input::NONE.admit(&mut request).unwrap_or_default();
                if let Some(tls) = &member.config.server.tls {
                    tls.refresh().await;
                }
                let text = super::metrics::render(&member, &net);
                return HttpResponse { warnings, ..HttpResponse::new(200, "text/plain; version=0.0.4", text) };
            }
            if request.method == "GET"
                && let Some(file) = crate::console::file(&request.path)
            {
                return file;
            }
            // TiDB asks for the path under `/pd/api/v1`.
            if let Some(name) = profile::name(request.path.trim_prefix("/pd/api/v1")) {
                return profile::handle(profile::Process::Pd, name, request.clone()).await;
            }
            let leader = member.leader().map(|leader| leader.id).filter(|leader| *leader != member.own_id());
            match leader {
                Some(leader) if !is_local(&request) => forward_to_leader(&member, leader, request).await,
                _ => handle_locally(&member, &request).await,
            }
        })
    }
}

/// Handles the requests that another member has forwarded.
pub(super) struct ForwardedHandler(pub(super) Rc<Member>);

impl HttpHandler for ForwardedHandler {
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse> {
        let member = Rc::clone(&self.0);
        Box::pin(async move { handle_locally(&member, &request).await })
    }
}

/// Returns whether every member serves this request without forwarding it.
fn is_local(request: &HttpRequest) -> bool {
    let path = request.path.trim_end_matches('/');
    let own = ["/members", "/leader", "/version", "/status", "/ping"];
    let in_v1 = path.strip_prefix("/pd/api/v1").is_some_and(|path| own.contains(&path));
    match request.method.as_str() {
        "GET" => {
            let in_v2 = matches!(path.strip_prefix("/pd/api/v2"), Some("/members" | "/ready" | "/readyz"));
            in_v1 || in_v2 || matches!(path, "/pd/ping" | "/health" | "/version")
        }
        "POST" => matches!(path, "/pd/api/v1/members" | "/pd/api/v1/admin/log"),
        _ => path.starts_with("/pd/api/v1/members"),
    }
}

async fn forward_to_leader(member: &Member, leader: u64, request: HttpRequest) -> HttpResponse {
    let Some(channel) = member.raft_client.channel(leader) else { return no_leader() };
    let forwarded = ForwardedHttpRequest {
        group: member.group().id,
        method: request.method.clone(),
        path: request.path.clone(),
        query: request.query.clone(),
        body: request.body.clone(),
    };
    let mut cx = CallContext::with_deadline(executor::now() + FORWARD_TIMEOUT);
    request.caller.iter().for_each(|caller| caller.delegate(&mut cx));
    match MembersClient::new(channel).http(cx, &forwarded).await {
        Ok(response) => {
            let status = u16::try_from(response.status).unwrap_or(500);
            if status == 200 {
                http::process::follow_log_level(&member.config, &request);
            }
            HttpResponse {
                status,
                content_type: response.content_type,
                body: response.body,
                warnings: response.warnings,
            }
        }
        Err(status) => error(503, &format!("failed to forward the request to the leader: {status}")),
    }
}

/// Handles a request on this member. Paths that need the leader fail on a follower.
async fn handle_locally(member: &Rc<Member>, request: &HttpRequest) -> HttpResponse {
    if member.is_stopping() {
        return HttpResponse::text(503, "server not started");
    }
    let path = request.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let Some(input) = http::inputs::of_route(request, &parts) else { return error(404, "404 page not found") };
    let mut admitted = request.clone();
    match input.admit(&mut admitted) {
        Ok(warnings) => HttpResponse { warnings, ..route(member, &admitted, &parts).await },
        // Tools probe for routes, and take only 404 for their absence.
        Err(reason) if request.method == "GET" => {
            let response = route(member, request, &parts).await;
            if matches!(response.status, 404 | 503) { response } else { error(400, &reason) }
        }
        Err(reason) => error(400, &reason),
    }
}

async fn route(member: &Rc<Member>, request: &HttpRequest, path: &[&str]) -> HttpResponse {
    match (request.method.as_str(), path) {
        ("GET", ["pd", "api", "v1", "members"]) => json_of(&members(member)),
        ("GET", ["pd", "api", "v2", "members"]) => json_of(&json!({ "members": list(member) })),
        ("GET", ["pd", "api", "v1", "leader"]) => match member.leader() {
            Some(leader) => json_of(&to_json(member, &leader)),
            None => no_leader(),
        },
        ("GET", ["pd", "api", "v1", "health"]) => json_of(&health(member)),
        ("GET", ["pd", "ping"] | ["pd", "api", "v1", "ping"]) => HttpResponse::text(200, ""),
        ("GET", ["pd", "api", "v2", "ready"]) => ready(member, request).await,
        ("GET", ["pd", "api", "v2", "readyz"]) => match member.check_ready().await {
            Ok(()) => HttpResponse::text(200, "ok\n"),
            Err(reason) => HttpResponse::text(503, format!("{reason}\n")),
        },
        ("GET", ["pd", "api", "v1", "version"]) => {
            json_of(&json!({ "version": ANNOUNCED_VERSION, "build_time": "", "hash": "", "branch": "" }))
        }
        ("GET", ["pd", "api", "v1", "status"]) => json_of(&json!({
            "build_ts": "",
            "version": ANNOUNCED_VERSION,
            "git_hash": "",
            "basalt_release": env!("CARGO_PKG_VERSION"),
            "basalt_supported_level": proto::Level::NEWEST,
            "basalt_authorization": member.config.server.authorizer.as_ref().map(|it| it.settings().mode).unwrap_or_default(),
            "start_timestamp": member.started.seconds(),
        })),
        ("POST", ["pd", "api", "v1", "leader", "resign"]) => transfer_leader(member, None).await,
        ("POST", ["pd", "api", "v1", "leader", "transfer", name]) => transfer_leader(member, Some(name)).await,
        ("DELETE", ["pd", "api", "v1", "members", "name", name]) => {
            remove(member, |info| info.name == **name, name).await
        }
        ("DELETE", ["pd", "api", "v1", "members", "id", id]) => {
            let Ok(number) = id.parse::<u64>() else { return error(400, "the member's id is not a number") };
            remove(member, |info| info.id == number, id).await
        }
        ("POST", ["pd", "api", "v1", "members", "name", name]) => set_priority(member, name, request).await,
        ("POST", ["pd", "api", "v1", "members"]) => add(member, request).await,
        ("POST", ["pd", "api", "v1", "admin", "log"]) => http::process::post_log_level(&member.config, request),
        // etcd's own paths, which some tools probe.
        ("GET", ["health"]) => json_of(&json!({ "health": member.leader().is_some().to_string() })),
        ("GET", ["version"]) => json_of(&json!({ "etcdserver": "3.5.0", "etcdcluster": "3.5.0" })),
        _ => match member.serving_term() {
            Some(term) => {
                let is_read = request.method == "GET";
                let (leader_state, request) = (Rc::clone(&term.leader_state), request.clone());
                let work = Box::pin(async move { Ok(http::handle(leader_state, &request).await) });
                let failed = |status: Status| error(503, &status.message);
                if is_read {
                    return term.requests.read(Class::Background, work).await.unwrap_or_else(failed);
                }
                term.requests.run(work).await.unwrap_or_else(failed)
            }
            None => no_leader(),
        },
    }
}

/// `GET /pd/api/v2/ready`, which fails with 500 as in PD.
async fn ready(member: &Member, request: &HttpRequest) -> HttpResponse {
    let outcome = member.check_ready().await;
    let status = if outcome.is_ok() { 200 } else { 500 };
    if Query::parse(&request.query).is_set("verbose") {
        return HttpResponse::json(status, json!({ "region_loaded": outcome.is_ok() }).to_string());
    }
    HttpResponse::text(status, outcome.err().unwrap_or_default())
}

/// `POST /members/name/{name}` with `{"leader-priority": n}`.
async fn set_priority(member: &Member, name: &str, request: &HttpRequest) -> HttpResponse {
    let Some(term) = member.serving_term() else { return no_leader() };
    let Some(id) = member.group().members.iter().find(|info| info.name == name).map(|info| info.id) else {
        return error(404, &format!("not found, pd: {name}"));
    };
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let Some(priority) = body["leader-priority"].as_i64().and_then(|priority| i32::try_from(priority).ok()) else {
        return error(400, "leader-priority must be an integer of 32 bits");
    };
    let leader_state = Rc::clone(&term.leader_state);
    let write = async move { leader_state.write(|state| state.set_leader_priority(id, priority)).await };
    match term.requests.run(Box::pin(write)).await {
        Ok(()) => json_of(&json!("success")),
        Err(status) => error(503, &status.message),
    }
}

/// Adds a member that has not started yet. The body is `{"url": …}`, plus `"learner": true` for a permanent learner.
async fn add(member: &Member, request: &HttpRequest) -> HttpResponse {
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let Some(url) = body["url"].as_str() else { return error(400, "the member's url is missing") };
    let action = if body["learner"] == true { MemberAction::AddLearner } else { MemberAction::Add };
    let call =
        MemberRequest { action: action.into(), url: with_scheme(url, &member.config), ..MemberRequest::default() };
    match member.change_members(call).await {
        Ok(response) => json_of(&json!({ "member_id": response.id, "peer_urls": [with_scheme(url, &member.config)] })),
        Err(status) => error_response(&status),
    }
}

fn error_response(status: &Status) -> HttpResponse {
    let http_status = match status.code {
        Code::NotFound => 404,
        Code::Unavailable => 503,
        Code::InvalidArgument => 400,
        _ => 500,
    };
    error(http_status, &status.message)
}

/// Removes the member that `matches` selects. `name_or_id` identifies it in the response.
async fn remove(member: &Member, matches: impl Fn(&MemberInfo) -> bool, name_or_id: &str) -> HttpResponse {
    let Some(id) = member.group().members.iter().find(|info| matches(info)).map(|info| info.id) else {
        return error(404, &format!("not found, pd: {name_or_id}"));
    };
    let call = MemberRequest { action: MemberAction::Remove.into(), id, ..MemberRequest::default() };
    match member.change_members(call).await {
        Ok(_) => json_of(&json!(format!("removed, pd: {name_or_id}"))),
        Err(status) if status.code == Code::NotFound => error(404, &format!("not found, pd: {name_or_id}")),
        Err(status) => error_response(&status),
    }
}

async fn transfer_leader(member: &Member, name: Option<&str>) -> HttpResponse {
    if member.serving_term().is_none() {
        return no_leader();
    }
    let group = member.group();
    if name == Some(group.own.name.as_str()) {
        return json_of(&json!("The transfer command is submitted."));
    }
    let to = group.others().find(|other| Some(other.name.as_str()) == name).map(|other| other.id);
    if let (Some(name), None) = (name, to) {
        return error(404, &format!("not found, pd: {name}"));
    }
    if member.transfer_leader(to).await {
        let command = if name.is_some() { "transfer" } else { "resign" };
        json_of(&json!(format!("The {command} command is submitted.")))
    } else {
        error(500, "no valid pd to transfer leader to")
    }
}

fn json_of(value: &Value) -> HttpResponse {
    HttpResponse::json(200, value.to_string())
}

/// Returns an error in PD's format, a JSON string.
fn error(status: u16, text: &str) -> HttpResponse {
    HttpResponse::json(status, Value::from(text).to_string())
}

fn no_leader() -> HttpResponse {
    error(503, "no leader")
}

fn to_json(member: &Member, info: &MemberInfo) -> Value {
    json!({
        "name": info.name,
        "member_id": info.id,
        "peer_urls": [info.url],
        "client_urls": info.client_urls(),
        "leader_priority": member.leader_priority(info.id),
        "deploy_path": member.deploy_path(info.id),
        "binary_version": ANNOUNCED_VERSION,
        "git_hash": ANNOUNCED_HASH,
        "is_learner": info.role != MemberRole::Voter,
    })
}

fn list(member: &Member) -> Vec<Value> {
    member.group().members.iter().map(|info| to_json(member, info)).collect()
}

fn members(member: &Member) -> Value {
    let leader = member.leader().map(|leader| to_json(member, &leader));
    json!({
        "header": { "cluster_id": member.cluster_id().0 },
        "members": list(member),
        "leader": leader,
        "etcd_leader": leader,
    })
}

/// Reports the health of each member. Only the leader is in contact with all of them.
fn health(member: &Member) -> Value {
    let has_leader = member.node.borrow().leader().is_some();
    let is_healthy = |id| if id == member.own_id() { has_leader } else { member.has_contact(id, HEALTH_TIMEOUT) };
    let to_json = |info: &MemberInfo| {
        json!({
            "name": info.name,
            "member_id": info.id,
            "client_urls": info.client_urls(),
            "health": is_healthy(info.id),
        })
    };
    member.group().members.iter().map(to_json).collect()
}
