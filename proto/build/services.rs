//! Generates, for each service: the server's trait, the adapter to `rpc::Service`, and the client's stub.

use crate::commands::constant;
use prost_build::{Method, Service, ServiceGenerator};

/// Writes the code for a service into the module of its package.
pub(crate) struct Generator;

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, out: &mut String) {
        let full_name = format!("{}.{}", service.package, service.proto_name);
        method_table(&service, &full_name, out);
        server_trait(&service, &full_name, out);
        adapter(&service, out);
        client(&service, &full_name, out);
    }
}

/// The streaming shape of a method, and the parts of its signature that depend on the shape.
struct Shape {
    variant: &'static str,
    /// Parameters of the server's method after the call context.
    parameters: String,
    /// The result type of the server's method.
    output: String,
}

impl Shape {
    fn of(method: &Method) -> Shape {
        let (request, response) = (&method.input_type, &method.output_type);
        let responses = format!("responses: crate::rpc::Outbound<{response}>");
        let (variant, parameters) = match (method.client_streaming, method.server_streaming) {
            (false, false) => ("Unary", format!("request: {request}")),
            (false, true) => ("ServerStream", format!("request: {request}, {responses}")),
            (true, false) => ("ClientStream", format!("request: crate::rpc::Inbound<{request}>")),
            (true, true) => ("Bidi", format!("request: crate::rpc::Inbound<{request}>, {responses}")),
        };
        let output = if method.server_streaming { "()".into() } else { response.clone() };
        Shape { variant, parameters, output }
    }
}

/// Generates constants such as `PD_NAME` and `PD_METHODS`, for code that dispatches without the adapter.
fn method_table(service: &Service, full_name: &str, out: &mut String) {
    let prefix = constant(&service.name);
    let mut rows = String::new();
    for method in &service.methods {
        let variant = Shape::of(method).variant;
        rows += &format!("(\"{}\", crate::rpc::Shape::{variant}),", method.proto_name);
    }
    *out += &format!(
        "/// The full name of the service.\n\
         pub const {prefix}_NAME: &str = \"{full_name}\";\n\
         /// Every method of the service with its shape.\n\
         pub const {prefix}_METHODS: &[(&str, crate::rpc::Shape)] = &[{rows}];\n"
    );
}

fn server_trait(service: &Service, full_name: &str, out: &mut String) {
    *out += &format!(
        "/// Handlers of `{full_name}`. Each returns UNIMPLEMENTED by default.\n\
         pub trait {}: 'static {{\n",
        service.name
    );
    for method in &service.methods {
        let Shape { parameters, output, .. } = Shape::of(method);
        let unused = if method.server_streaming { "(cx, request, responses)" } else { "(cx, request)" };
        *out += &format!(
            "/// Handles `{full_name}/{proto}`.\n\
             fn {name}(&self, cx: crate::rpc::CallContext, {parameters})\n\
                 -> impl ::core::future::Future<Output = ::core::result::Result<{output}, crate::rpc::Status>> {{\n\
                 let _ = {unused};\n\
                 ::core::future::ready(Err(crate::rpc::Status::no_method(\"{full_name}\", \"{proto}\")))\n\
             }}\n",
            name = method.name,
            proto = method.proto_name,
        );
    }
    out.push_str("}\n");
}

fn adapter(service: &Service, out: &mut String) {
    let (mut unary, mut stream) = (String::new(), String::new());
    for method in &service.methods {
        let (name, proto) = (&method.name, &method.proto_name);
        let body = match (method.client_streaming, method.server_streaming) {
            (false, false) => format!(
                "let request = crate::rpc::decode(request)?;\n\
                 Ok(crate::rpc::encode(&handler.{name}(cx, request).await?))"
            ),
            (false, true) => format!(
                "let request = crate::rpc::Inbound::new(inbound).one().await?;\n\
                 handler.{name}(cx, request, crate::rpc::Outbound::new(outbound)).await"
            ),
            (true, false) => format!(
                "let response = handler.{name}(cx, crate::rpc::Inbound::new(inbound)).await?;\n\
                 crate::rpc::Outbound::new(outbound).send(&response).await"
            ),
            (true, true) => format!(
                "let (inbound, outbound) = (crate::rpc::Inbound::new(inbound), crate::rpc::Outbound::new(outbound));\n\
                 handler.{name}(cx, inbound, outbound).await"
            ),
        };
        let arms = if method.client_streaming || method.server_streaming { &mut stream } else { &mut unary };
        *arms += &format!("\"{proto}\" => ::std::boxed::Box::pin(async move {{\n{body}\n}}),\n");
    }
    let (name, prefix) = (&service.name, constant(&service.name));
    *out += &format!(
        "/// Adapts a [`{name}`] to [`rpc::Service`](crate::rpc::Service).\n\
         pub struct {name}Service<S> {{ handler: ::std::rc::Rc<S> }}\n\
         impl<S: {name}> {name}Service<S> {{\n\
             /// Creates a service that dispatches to `handler`.\n\
             pub fn new(handler: ::std::rc::Rc<S>) -> Self {{ Self {{ handler }} }}\n\
         }}\n\
         impl<S: {name}> crate::rpc::Service for {name}Service<S> {{\n\
             fn name(&self) -> &'static str {{ {prefix}_NAME }}\n\
             fn shape(&self, method: &str) -> ::core::option::Option<crate::rpc::Shape> {{\n\
                 {prefix}_METHODS.iter().find(|(name, _)| *name == method).map(|(_, shape)| *shape)\n\
             }}\n\
             fn unary(&self, method: &str, cx: crate::rpc::CallContext, request: ::bytes::Bytes)\n\
                 -> crate::rpc::LocalFuture<::core::result::Result<::bytes::Bytes, crate::rpc::Status>> {{\n\
                 let handler = ::std::rc::Rc::clone(&self.handler);\n\
                 let _ = (&handler, &cx, &request);\n\
                 match method {{\n{unary}\
                     _ => crate::rpc::refuse(crate::rpc::Status::no_method({prefix}_NAME, method)),\n\
                 }}\n\
             }}\n\
             fn stream(&self, method: &str, cx: crate::rpc::CallContext,\n\
                 inbound: ::std::boxed::Box<dyn crate::rpc::RawInbound>, outbound: ::std::rc::Rc<dyn crate::rpc::RawOutbound>)\n\
                 -> crate::rpc::LocalFuture<::core::result::Result<(), crate::rpc::Status>> {{\n\
                 let handler = ::std::rc::Rc::clone(&self.handler);\n\
                 let _ = (&handler, &cx, &inbound, &outbound);\n\
                 match method {{\n{stream}\
                     _ => crate::rpc::refuse(crate::rpc::Status::no_method({prefix}_NAME, method)),\n\
                 }}\n\
             }}\n\
         }}\n"
    );
}

fn client(service: &Service, full_name: &str, out: &mut String) {
    let name = &service.name;
    *out += &format!(
        "/// Calls `{full_name}` over a [`Channel`](crate::rpc::Channel).\n\
         #[derive(Clone, Debug)]\n\
         pub struct {name}Client<C> {{ channel: C }}\n\
         impl<C: crate::rpc::Channel> {name}Client<C> {{\n\
             /// Creates a client on `channel`.\n\
             pub fn new(channel: C) -> Self {{ Self {{ channel }} }}\n\
             /// Returns the underlying channel.\n\
             pub fn channel(&self) -> &C {{ &self.channel }}\n"
    );
    for method in &service.methods {
        let (request, response) = (&method.input_type, &method.output_type);
        let (call, parameter, output) = match (method.client_streaming, method.server_streaming) {
            (false, false) => ("unary", format!(", request: &{request}"), response.clone()),
            (false, true) => {
                ("server_stream", format!(", request: &{request}"), format!("crate::rpc::Inbound<{response}>"))
            }
            (true, _) => {
                ("stream", String::new(), format!("(crate::rpc::Outbound<{request}>, crate::rpc::Inbound<{response}>)"))
            }
        };
        let argument = if parameter.is_empty() { "" } else { ", request" };
        *out += &format!(
            "/// Calls `{full_name}/{proto}`.\n\
             pub async fn {rust}(&self, cx: crate::rpc::CallContext{parameter})\n\
                 -> ::core::result::Result<{output}, crate::rpc::Status> {{\n\
                 crate::rpc::call::{call}(&self.channel, \"/{full_name}/{proto}\", cx{argument}).await\n\
             }}\n",
            rust = method.name,
            proto = method.proto_name,
        );
    }
    out.push_str("}\n");
}
