//! The text of a refusal in the `result` of an audit record.
//!
//! This text is part of the export format: verification formats the hashed bytes again and compares the result. Never
//! reword it, or earlier exports will fail to verify. Users read the `Display` text of these errors instead.

use optimus_common::environment::MaximumExceeded;
use optimus_common::spec::job::{PARAM_MAX, PAYLOAD_MAX};

use super::command::{CommandError, DeploymentActionError, RunInputError};
use super::{AccessChangeError, IngressError, ObjectRef};

/// Returns the frozen text of `error`.
pub(super) fn refusal(error: &CommandError) -> String {
    use CommandError::*;
    match error {
        NoSuchWorkload(value) => format!("there is no workload {value}"),
        NoSuchNode(value) => format!("there is no node {value}"),
        BeingRemoved(value) => format!("workload {value} is being removed; wait until its last copy is gone"),
        TokenUnknown => "the join token is not known".into(),
        TokenExpired => "the join token has expired".into(),
        TokenUsedUp => "the join token has been used up".into(),
        TooMany { what, limit } => format!("too many {what}: the limit is {limit}"),
        RequestReused => "the request id was used before with another body".into(),
        PreconditionFailed(value) => format!("{} has changed since", object(value)),
        ClusterExists => "the cluster exists already".into(),
        NoSuchServer(value) => format!("there is no server {value}"),
        TokenRole { is, wanted } => format!("the join token is for {is}s, not for {wanted}s"),
        ServerTooOld { cluster, server } => {
            format!("the cluster is at version {cluster}, this server understands up to {server}; upgrade it first")
        }
        LastServer(value) => format!("server {value} is the last one; it cannot leave"),
        InvalidDeploymentAction { key, why } => {
            format!("workload {key} has no deployment this could be done to: {}", deployment_action(why))
        }
        ChangedSince { key, expected, now } => format!("workload {key} changed at revision {now}, after revision {expected}; plan again"),
        EditConflict { key, expected, now } => format!("workload {key} is at release {now}, not {expected}"),
        EditBlocked { key, release } => format!("release {release} of {key} is waiting to be deployed"),
        SourceNotStored(key) => format!("the source of {key} is no longer stored"),
        Database(error) => error.to_string(),
        NoSuchRelease { key, release } => format!("workload {key} has no release {release}; releases are kept for a while only"),
        NoSuchSecret(value) => format!("there is no secret {value}"),
        SecretInUse { key, by } => format!("secret {key} is used by {by}"),
        DataKeyChanged(value) => format!("the key of {value}'s secrets is another one; try again"),
        NoSuchEnvironment(value) => format!("there is no environment {value}"),
        EnvironmentInUse { key, by } => format!("environment {key} is in use: {}", object(by)),
        EnvironmentChanged { key, expected, now } => {
            format!("environment {key} was last changed at revision {now}, not {expected}; read it again")
        }
        AboveMaximum { key, above } => format!("{key} asks for more than its environment allows: {}", maximum(*above)),
        NoSuchQuota(value) => format!("there is no quota of {value}"),
        NoSuchPool(value) => format!("there is no pool {value}"),
        NoSuchVolume(value) => format!("there is no volume {value}"),
        ClusterVersionTooLow { cluster, needed } => {
            format!("the cluster is at version {cluster}; this needs {needed}: upgrade the remaining servers first")
        }
        NoCluster => "the cluster has not been created yet".into(),
        RotationInProgress => {
            "a CA rotation is under way already, or the CA or root key has just been replaced; see `optimus cluster status` and try again"
                .into()
        }
        RootKeyNotHeld(value) => format!("server {value} does not hold the new root key; it joined meanwhile: try again"),
        NoRotation => "no CA rotation is under way".into(),
        RotationPastAbort => "the new CA signs already, so the rotation can only go on; another one can begin once it is over".into(),
        NotAJob(value) => format!("{value} is no job"),
        Stopped(value) => format!("{value} is stopped; deploy or restart it first"),
        NoSuchRun(first, second) => format!("there is no run {second} of {first}"),
        RunFinished(first, second) => format!("run {second} of {first} is over"),
        RunQueueFull { key, waiting } => format!("{waiting} runs of {key} wait already, as many as may; try again when one has begun"),
        RunInput(value) => run_input(value),
        KindChanged { key, is } => format!("{key} is a {}; remove it before another kind of workload takes its name", is.as_str()),
        NotScalable(value) => format!("{value} runs on every matching node; it has no number of copies to set"),
        DependencyCycle { path } => format!("`after` goes in a circle, with what is deployed already: {}", path.join(" after ")),
        ArtifactNotStored(value) => format!("artifact {value} is not stored on most servers; upload it first"),
        VolumeInUse { volume, by, moving } => {
            format!("volume {volume} is used by {by}; {}", if *moving { "it cannot move" } else { "it is not removed" })
        }
        Council(value) => format!("the recommendation was not changed: {value:?}"),
        Pipeline(value) => format!("the pipeline was not changed: {value:?}"),
        SecurityPolicy { key, violations } => format!("{key} violates the security policy: {violations:?}"),
        VolumeMoving(value) => format!("volume {value} is being moved"),
        Autoscaled { key, min, max } => format!("{key} is autoscaled between {min} and {max} replicas"),
        NoBackups(value) => format!("there are no backups of {value}"),
        BackupInProgress { key, run } => format!("a run of {key}'s backups is under way: number {run}"),
        Access(value) => access_change(value),
        NoSuchReceiver(value) => format!("there is no notification receiver {value}"),
        NoSuchWebhook(value) => format!("there is no webhook {value}"),
        TooManyIdempotencyKeys => "this is one Idempotency-Key too many for a day".into(),
        Ingress(value) => ingress(value),
    }
}

fn ingress(error: &IngressError) -> String {
    use IngressError::*;
    match error {
        NoSuchCertificate(name) => format!("there is no certificate {name}"),
        NoSuchDomain(host) => format!("there is no domain {host}"),
        IsFallbackCertificate(name) => format!("certificate {name} is the fallback certificate"),
        AcmeDisabled(host) => format!("cannot order a certificate for {host}: ACME is off"),
        NotOrderable(host) => format!(
            "cannot order a certificate for {host}: it is a wildcard, localhost or reserved name"
        ),
        HasSuppliedCertificate { host, name } => format!(
            "cannot order a certificate for {host}: it uses the supplied certificate {name}"
        ),
        ClusterPort { key, port } => {
            format!("port {port} of {key} is one of the cluster's own ports")
        }
        ReservedPort { key, port } => format!("port {port} of {key} is reserved"),
        ForeignHost { key, host } => {
            format!("domain {host} of {key} belongs to another environment")
        }
        HostTaken { key, host } => {
            format!("domain {host} of {key} overlaps a domain of another project")
        }
        RouteTaken { key, route, by } => {
            format!("domain {route} of {key} is already routed to {by}")
        }
        PortTaken {
            key,
            port,
            by: Some(by),
        } => format!("port {port} of {key} is already published by {by}"),
        PortTaken {
            key,
            port,
            by: None,
        } => format!("port {port} of {key} is already published by another project"),
        ApiDomain { key, host } => format!("domain {host} of {key} conflicts with the API domain"),
        DefaultHost { key, host } => format!("domain {host} of {key} conflicts with default URLs"),
    }
}

fn deployment_action(error: &DeploymentActionError) -> String {
    use DeploymentActionError::*;
    match error {
        OwnApproval => "you asked for it; somebody else must approve it".into(),
        NeverDeployed => "it was never deployed".into(),
        NotAwaitingApproval => "none waits for an approval".into(),
        NotRollingOut => "none is on its way forward".into(),
        NotInProgress => "none is under way".into(),
        NotFailed => "the newest did not fail".into(),
        NotStoppedByRehearsal => error.to_string(),
        NoOtherRelease => {
            "no other release was ever deployed with success, or it is no longer kept".into()
        }
        AlreadyCurrent(value) => format!("release {value} is what runs"),
        NothingToPromote => "it has nothing to promote".into(),
        AlreadyPromoted => "it is promoted already".into(),
        ChecksPending(value) => format!(
            "it is {}; its copies have not proved themselves",
            value.as_str()
        ),
        NotReady { ready, wanted } => format!("only {ready} of its {wanted} copies are ready"),
        JobNotResizable => {
            "each run of a job has the limits it began with; deploy it with others".into()
        }
        NoOtherCode | SameCode(_) | OnlyRelease | OnlyCode | CodeGone(_) | Ineligible { .. } => {
            error.to_string()
        }
        InProgress => {
            "one is under way; when it has ended, or was aborted, its copies can be resized".into()
        }
    }
}

fn run_input(error: &RunInputError) -> String {
    use RunInputError::*;
    match error {
        Missing(value) => format!("the job needs the parameter {value}"),
        Unknown(value) => format!("the job has no parameter {value:?}"),
        InvalidValue { name } => {
            format!("the parameter {name} is longer than {PARAM_MAX} bytes or holds a NUL")
        }
        PayloadRequired => "the job needs a payload".into(),
        PayloadForbidden => "the job takes no payload".into(),
        PayloadTooLarge { bytes } => {
            format!("the payload has {bytes} bytes; at most {PAYLOAD_MAX} are taken")
        }
    }
}

fn access_change(error: &AccessChangeError) -> String {
    use AccessChangeError::*;
    match error {
        NoSuchUser(value) => format!("there is no user {value}"),
        NoSuchRole(value) => format!("there is no role {value}"),
        NoSuchBinding(value) => format!("there is no such binding: {value}"),
        NoSuchKey(value) => format!("there is no API key {value}"),
        NoSuchSession(value) => format!("there is no session {value}"),
        UserExists(value) => format!("there is a user {value} already"),
        BuiltIn(value) => format!("the role {value} is built in and stays as it is"),
        RoleInUse(first, second) => format!("the role {first} is in use: {second}"),
        NoSuchProvider(value) => format!("there is no identity provider {value}"),
        InvalidInvitation => "the invitation is not valid".into(),
        TwoFactor(error) => two_factor(error),
        SignUpNotAllowed => "the invitation cannot create an account".into(),
        LoginNotApproved => "nobody has let this program in, or too long ago".into(),
        IdentityMismatch(value) => format!(
            "the user {value} was made by hand, or belongs to somebody else at the identity provider"
        ),
    }
}

fn two_factor(error: &super::two_factor::TwoFactorError) -> String {
    use super::two_factor::TwoFactorError::*;
    match error {
        AlreadyEnabled(user) => format!("the user {user} already has two-factor login"),
        NotEnabled(user) => format!("the user {user} does not have two-factor login"),
        CodeUsed => "the two-factor code has already been used".into(),
        Throttled(_) => "too many wrong two-factor codes".into(),
    }
}

fn maximum(above: MaximumExceeded) -> String {
    match above {
        MaximumExceeded::Cpu { requested, limit } => {
            format!("cpu: asks for {requested}, at most {limit}")
        }
        MaximumExceeded::Memory { requested, limit } => format!(
            "memory: asks for {}, at most {}",
            requested.human(),
            limit.human()
        ),
        MaximumExceeded::Replicas { requested, limit } => {
            format!("copies: asks for {requested}, at most {limit}")
        }
    }
}

fn object(object: &ObjectRef) -> String {
    if *object == ObjectRef::Rebalancing {
        "setting of rebalancing".into()
    } else {
        object.to_string()
    }
}
