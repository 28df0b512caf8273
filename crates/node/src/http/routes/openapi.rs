//! `/openapi.json`, built from the descriptions on the routes and from the table of errors.

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::Value;
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::server::{Server, ServerBuilder, ServerVariableBuilder};
use utoipa::openapi::{self, ContentBuilder, Ref, RefOr, Required, ResponseBuilder};
use utoipa::{IntoParams, IntoResponses, OpenApi, ToSchema};

use crate::http::AppState;
use crate::http::messages::build_response;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::limits::MAX_LAG_MS;
use crate::http::middleware::version_prefix;
use crate::store::eviction;
use aspen_base::model::limits::MAX_IDEMPOTENCY_KEY_BYTES;
use aspen_base::protocol::api::responses::Failure;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Aspen",
        description = "A Raft key-value node.\n\n\
            A connection over the node's limit gets 503 `too_many_connections` and is closed; \
            `/livez`, `/readyz`, `/health` and `/metrics` give their usual answer even then. \
            This document describes every answer to a well-formed HTTP request. A malformed request \
            gets 400 or 431 without a body, and the connection is closed. An unsupported method gets \
            405 with `Allow`, and an unknown path gets 404; both have the usual error body. Every path \
            that accepts GET also accepts HEAD, and gives the same answer without its body.\n\n\
            A write is answered once it is durable on a majority of the voters. Reads are \
            linearizable unless `consistency` says otherwise.\n\n\
            Under `/v1` nothing is ever removed or changes its meaning. Answers may get new fields; \
            clients must ignore fields that they do not know.",
        license(name = "Apache-2.0", identifier = "Apache-2.0"),
    ),
    components(schemas(Failure)),
    tags(
        (name = "keys", description = "Keys and values"),
        (name = "raw", description = "A value as a plain HTTP resource. These paths also accept the token as the password of Basic authentication"),
        (name = "health", description = "For load balancers and supervisors"),
        (name = "node", description = "What this node is doing"),
        (name = "members", description = "Who belongs to the cluster, and who leads it"),
        (name = "storage", description = "The files of this node"),
        (name = "legacy", description = "For clients of the legacy release; errors are a text, without their code"),
    ),
)]
struct Description;

/// The base document, to which the routes are added.
pub(super) fn base() -> openapi::OpenApi {
    let mut base = Description::openapi();
    base.info.version = env!("CARGO_PKG_VERSION").to_owned();
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components = base.components.get_or_insert_default();
    components.add_security_scheme("token", bearer);
    // The empty requirement makes the token optional, because a node may have no token configured.
    let token = SecurityRequirement::new("token", [""; 0]);
    base.security = Some(vec![SecurityRequirement::default(), token]);
    base.servers = Some(vec![server()]);
    base
}

/// The URL of a node. Generated clients start with its default values.
fn server() -> Server {
    let scheme = ServerVariableBuilder::new()
        .default_value("http")
        .enum_values(Some(["http", "https"]));
    let address = ServerVariableBuilder::new().default_value("localhost:8080");
    ServerBuilder::new()
        .url(format!(
            "{{scheme}}://{{address}}{}",
            version_prefix::PREFIX
        ))
        .description(Some("A node, at its http.listen"))
        .parameter("scheme", scheme)
        .parameter("address", address)
        .build()
}

/// Encodes the description. Its paths come from the router, which marks a wildcard with an
/// asterisk. OpenAPI has no such mark.
pub(crate) fn finish(mut description: openapi::OpenApi) -> Bytes {
    let paths = std::mem::take(&mut description.paths.paths).into_iter();
    description.paths.paths = paths.map(|(path, item)| (template(&path), item)).collect();
    Bytes::from(build_response::encode(&description))
}

/// A path as OpenAPI writes it.
pub(crate) fn template(path: &str) -> String {
    path.replace("{*", "{")
}

/// This description.
#[utoipa::path(get, path = "/openapi.json", tag = "node", responses(
    (status = 200, description = "This description", body = Object),
    CommonErrors,
))]
pub(super) async fn document(State(app): State<AppState>) -> Result<Response, ApiError> {
    app.node()?;
    Ok(build_response::encoded(StatusCode::OK, app.description()))
}

/// The headers that make a write happen once.
pub(crate) struct IdempotencyKeyHeader;

impl IntoParams for IdempotencyKeyHeader {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let schema = ObjectBuilder::new()
            .schema_type(Type::String)
            .min_length(Some(1))
            // The longest form has two quotes, and a backslash before every byte.
            .max_length(Some(2 * MAX_IDEMPOTENCY_KEY_BYTES + 2))
            .pattern(Some(
                r#"^("([ !#-\[\]-~]|\\["\\]){1,255}"|[!#-+\-.-:<-\[\]-~]{1,255})$"#,
            ));
        let description = format!(
            "The client's name for this request. The request is applied only once: a retry gets the \
             first answer, marked by `Idempotent-Replayed: true`. The key is a string as in RFC 8941, \
             with or without quotes, of at most {} bytes. The cluster remembers the last {} such \
             requests.",
            MAX_IDEMPOTENCY_KEY_BYTES,
            eviction::MAX_RECORDS,
        );
        let header = ParameterBuilder::new()
            .name("Idempotency-Key")
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some(description))
            .schema(Some(schema))
            .build();
        let index = ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some("^[0-9]{1,20}$"));
        let description = "With an Idempotency-Key: a recent index that the client had seen before it \
             first sent this request. If the cluster may have forgotten the writes after that index, \
             the request gets 410 and is not applied.";
        let after = ParameterBuilder::new()
            .name("Idempotency-After")
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some(description))
            .schema(Some(index))
            .build();
        vec![header, after]
    }
}

/// The parameters of every request for a raw value.
pub(super) struct RawParams;

impl IntoParams for RawParams {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let text = |name: &str, place, description: &str| {
            ParameterBuilder::new()
                .name(name)
                .parameter_in(place)
                .required(Required::False)
                .description(Some(description))
                .schema(Some(ObjectBuilder::new().schema_type(Type::String)))
        };
        let key = "The key. Percent-encode it; slashes may stay";
        let if_match = "Only if the value has one of these ETags; `*`: only if the key exists";
        let if_none_match =
            "Only if the value has none of these ETags; `*`: only if the key is absent";
        let lock_id = "The lock's ID, which OpenTofu and Terraform append. With it, a repeated PUT that \
                       has Content-MD5 gets the first result. Other requests ignore it";
        let all = [
            text("key", ParameterIn::Path, key).required(Required::True),
            text("If-Match", ParameterIn::Header, if_match),
            text("If-None-Match", ParameterIn::Header, if_none_match),
            text("ID", ParameterIn::Query, lock_id),
        ];
        all.map(ParameterBuilder::build).into()
    }
}

/// The query parameters that say how fresh a read must be.
pub(crate) struct ConsistencyParams;

impl IntoParams for ConsistencyParams {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let query = |name: &str, description: String, schema: ObjectBuilder, example: Value| {
            ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Query)
                .required(Required::False)
                .description(Some(description))
                .schema(Some(schema))
                .example(Some(example))
                .build()
        };
        let consistency = "`linearizable`, the default: a majority confirms the leader for this read. \
             `lease`: as fresh, but an earlier confirmation is enough if it is less than a third \
             of an election timeout old; this relies on clocks that run at similar rates. \
             `stale`: the data that this node has applied.";
        let max_lag = "With `consistency=stale`: the read may miss only writes of the last `max_lag` \
             milliseconds. A node that is not sure that it has all older writes asks the leader.";
        let text = ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(["linearizable", "lease", "stale"]));
        let number = ObjectBuilder::new()
            .schema_type(Type::Integer)
            .minimum(Some(0))
            .maximum(Some(MAX_LAG_MS as f64));
        vec![
            query("consistency", consistency.to_owned(), text, "stale".into()),
            query("max_lag", max_lag.to_owned(), number, 1000.into()),
        ]
    }
}

/// The errors that a route may give.
pub(super) trait ErrorSet {
    fn codes() -> Vec<Code>;
}

/// Defines the sets of errors that routes refer to. Each set has the codes of `$common` and its
/// own.
macro_rules! failures {
    ($common:expr; $($(#[$doc:meta])* $name:ident = $($code:ident)*;)*) => {$(
        $(#[$doc])*
        pub(crate) struct $name;

        impl ErrorSet for $name {
            fn codes() -> Vec<Code> {
                let parts: [&[Code]; 2] = [$common, &[$(Code::$code),*]];
                parts.concat()
            }
        }

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<openapi::Response>> {
                error_responses::<Failure>(&Self::codes(), Code::status)
            }
        }
    )*};
}

failures! {
    &[];
    /// Errors of routes that need no token. These routes describe their 503 answer themselves. This
    /// set must have no code with status 503, because that code would replace their description.
    PublicErrors = HostNotAllowed;
    /// Errors of routes that need no token and take a query.
    PublicQueryErrors = HostNotAllowed BadRequest;
    /// Errors of `/metrics`, which answers in every phase but may need a token.
    MetricsErrors = HostNotAllowed Unauthorized Forbidden Overloaded;
}

/// The errors of every route that needs a serving node.
const COMMON: &[Code] = &[
    Code::HostNotAllowed,
    Code::TooManyConnections,
    Code::Unauthorized,
    Code::Forbidden,
    Code::OtherCluster,
    Code::Unavailable,
    Code::Overloaded,
];

failures! {
    COMMON;
    /// Errors of routes that have only the common errors.
    CommonErrors = ;
    /// Errors of routes that take a query, and otherwise have only the common errors.
    QueryErrors = BadRequest;
    /// Errors of a read of one key.
    ReadKeyErrors = BadRequest KeyNotFound NoLeader NotMember Timeout DiskStalled Storage DataCorrupt CorruptNode;
    /// Errors of a read of a key that the body names.
    ReadByBodyErrors = BadRequest BodyTooSlow BodyTooLarge NotJson Compressed KeyNotFound NoLeader NotMember Timeout DiskStalled Storage DataCorrupt CorruptNode;
    /// Errors of an unconditional write of the pairs in the body.
    SetPairsErrors = BadRequest InvalidIdempotencyKey BodyTooSlow BodyTooLarge KeyTooLong ValueTooLarge BatchTooLarge
        NotJson Compressed NoLeader NotMember Unconfirmed Forgotten DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptLeader;
    /// Errors of a read of a page of keys.
    ListErrors = BadRequest NoLeader NotMember Timeout DiskStalled Storage DataCorrupt CorruptNode;
    /// Errors of a write of one key, except the conflict, which has a body of its own.
    WriteKeyErrors = BadRequest InvalidKey InvalidIdempotencyKey BodyTooSlow BodyTooLarge ValueTooLarge PathTooLong
        NotJson Compressed IdempotencyKeyReused UpgradeNeeded NoLeader NotMember Timeout Unconfirmed Forgotten DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptLeader;
    /// Errors of a read of a raw value.
    ReadRawErrors = BadRequest KeyNotFound PreconditionFailed NoLeader NotMember Timeout DiskStalled Storage DataCorrupt CorruptNode;
    /// Errors of a write of a raw value, except the conflict, which has a body of its own.
    WriteRawErrors = BadRequest InvalidKey InvalidIdempotencyKey BodyTooSlow PreconditionFailed BodyTooLarge ValueTooLarge PathTooLong
        Compressed IdempotencyKeyReused UpgradeNeeded NoLeader NotMember Timeout Unconfirmed Forgotten DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptNode CorruptLeader;
    /// Errors of a removal of a raw value.
    DeleteRawErrors = BadRequest InvalidKey InvalidIdempotencyKey KeyNotFound BodyTooSlow PreconditionFailed BodyTooLarge PathTooLong
        Compressed IdempotencyKeyReused UpgradeNeeded NoLeader NotMember Timeout Unconfirmed Forgotten DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptNode CorruptLeader;
    /// Errors of a watch.
    WatchErrors = BadRequest HistoryGone TooManyWatchers NoLeader NotMember Timeout DiskStalled StorageLocked Storage DataCorrupt CorruptNode;
    /// Errors of a compaction.
    CompactErrors = Refused NotYet NotMember CheckpointBusy DiskFull StorageLocked Storage DataCorrupt;
    /// Errors of a scrub.
    ScrubErrors = BadRequest Refused DiskFull StorageLocked Storage DataCorrupt;
    /// Errors of a removal of one key.
    DeleteKeyErrors = BadRequest InvalidIdempotencyKey KeyNotFound IdempotencyKeyReused NoLeader NotMember Timeout Unconfirmed Forgotten
        DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptLeader;
    /// Errors of a batch.
    BatchErrors = BadRequest InvalidKey InvalidIdempotencyKey DuplicateKey BodyTooSlow BodyTooLarge KeyTooLong
        ValueTooLarge BatchTooLarge NotJson Compressed IdempotencyKeyReused UpgradeNeeded NoLeader NotMember Timeout Unconfirmed Forgotten DiskFull StorageLocked DiskStalled Storage DataCorrupt CorruptLeader;
    /// Errors of a backup, a snapshot, or a dry run of a migration.
    StorageErrors = Busy NoLeader NotMember Timeout DiskFull StorageLocked Storage DataCorrupt CopyCorrupt CorruptNode;
    /// Errors of a digest.
    DigestErrors = BadRequest NotThere Busy DiskFull StorageLocked Storage DataCorrupt;
    /// Errors of a checkpoint.
    CheckpointErrors = CheckpointBusy DiskFull StorageLocked Storage DataCorrupt;
    /// Errors of a removal of a member.
    RemoveMemberErrors = BadRequest NoSuchMember Refused NotYet NoLeader NotMember CommandUnconfirmed;
    /// Errors of adding or changing a member.
    SetMemberErrors = BadRequest BodyTooSlow BodyTooLarge NotJson Compressed Refused NotYet NoLeader NotMember CommandUnconfirmed;
    /// Errors of a transfer of leadership.
    TransferErrors = BadRequest BodyTooSlow BodyTooLarge NotJson Compressed NoSuchMember Refused NotYet NoLeader NotMember
        CommandUnconfirmed;
}

/// Describes the error responses, one for each status. `B` is their body.
pub(super) fn error_responses<B: ToSchema>(
    codes: &[Code],
    status_of: fn(Code) -> StatusCode,
) -> BTreeMap<String, RefOr<openapi::Response>> {
    let mut by_status = BTreeMap::<StatusCode, Vec<String>>::new();
    for code in codes {
        let line = format!("`{}`: {}", code.name(), code.meaning());
        by_status.entry(status_of(*code)).or_default().push(line);
    }
    let responses = by_status.into_iter().map(|(status, lines)| {
        let schema = Ref::from_schema_name(B::name());
        let content = ContentBuilder::new().schema(Some(schema)).build();
        let mut response = ResponseBuilder::new()
            .description(lines.join("\n\n"))
            .content("application/json", content);
        if ApiError::has_retry_after(status) {
            let seconds = ObjectBuilder::new().schema_type(Type::Integer).build();
            let header = HeaderBuilder::new().schema(Some(seconds));
            let header = header.description(Some("Seconds after which to try again"));
            response = response.header("Retry-After", header.build());
        }
        (status.as_str().to_owned(), response.build().into())
    });
    responses.collect()
}
