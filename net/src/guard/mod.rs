//! Enforces the rules of the `auth` crate on a server that has an [`Authorizer`].
//!
//! ```text
//!   certificate ──> Caller, one per connection ──> CallContext, HttpRequest
//!   Router ──> service::Guarded ──> rpc::Service     the rule of the method, and of each message
//!   guarded_http ──> HttpHandler                     the rule of the route
//! ```
//!
//! All checks happen on the connection's core, so a request that reaches another core or a group has passed them. A
//! server that forwards a call names its user in the metadata, and the target believes that only from a node.

mod authorizer;
mod caller;
mod service;

pub use authorizer::{AUDIT_TARGET, AUTHORIZATION_METRICS, Authorizer};
pub(crate) use caller::USER_KEY;
pub use caller::{Caller, Refusal};
pub(crate) use service::Guarded;
