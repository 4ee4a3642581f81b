//! Checks plain HTTP requests before their handler sees them.

use crate::server::plain::{HttpHandler, HttpRequest, HttpResponse};
use auth::Denial;
use auth::table::{self, Port};
use proto::rpc::LocalFuture;
use std::rc::Rc;

/// A change's path is cut after this many characters in the audit log.
const PATH_CHARS_MAX: usize = 200;

/// Returns `handler` behind the rules of the routes of `port`. They apply to the requests whose caller is subject to an
/// authorizer.
pub fn guarded_http(port: Port, handler: Rc<dyn HttpHandler>) -> Rc<dyn HttpHandler> {
    Rc::new(Guarded { port, handler })
}

struct Guarded {
    port: Port,
    handler: Rc<dyn HttpHandler>,
}

impl HttpHandler for Guarded {
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse> {
        match self.check(&request) {
            Ok(()) => self.handler.handle(request),
            Err(response) => Box::pin(std::future::ready(response)),
        }
    }
}

impl Guarded {
    fn check(&self, request: &HttpRequest) -> Result<(), HttpResponse> {
        let Some(caller) = request.caller.as_ref().filter(|caller| caller.is_checked()) else { return Ok(()) };
        let call = describe(request);
        let Some(rule) = table::route(self.port, &request.method, &request.path) else {
            // Stock tools probe for routes, and take only 404 for their absence.
            let denied = caller.deny(&call, Denial::NoRule);
            return denied
                .map_err(|refusal| HttpResponse::text(404, format!("404 page not found; {}\n", refusal.message)));
        };
        caller.check(&call, |rights| rule.check_call(rights)).map_err(|refusal| {
            HttpResponse::text(if refusal.is_temporary { 503 } else { 403 }, format!("{}\n", refusal.message))
        })?;
        if rule.is_change() {
            caller.log_change(&call);
        }
        Ok(())
    }
}

/// Returns the method and the path. A key can appear only after the segment `key`, or in the query.
pub(crate) fn describe(request: &HttpRequest) -> String {
    let path = request.path.find("/key/").map_or(&request.path[..], |at| &request.path[..at + "/key".len()]);
    format!("{} {path}", request.method).chars().take(PATH_CHARS_MAX).collect()
}
