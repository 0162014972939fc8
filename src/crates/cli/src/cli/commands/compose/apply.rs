//! `compose diff` and `compose apply` (compose.md §3 and §4).

use super::{
    PENDING_CONFIRM, applied, backup,
    interrupts::Interrupts,
    lease::Lease,
    load::{self, Loaded, load, load_text, read_license, read_text},
    offline::cannot_write,
    run::{Job, Run, RunSummary},
    survey::{self, Survey, survey},
};
use crate::cli::{
    args::{ApplyArgs, DiffArgs, Globals, ReachArgs},
    client::ApiRequest,
    errors::{CliError, Exit},
    files,
    output::prompt::{confirm, must_ask},
    session::{CliSession, print},
};
use arctic_api_types::responses::{LicenseState, PendingList};
use arctic_compose::{Plan, Rules, SavedPlan, Symbol, Work, lasting_differences, plan_object, plan_text, steps};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

pub(crate) async fn diff(globals: &Globals, args: &DiffArgs) -> Result<(), CliError> {
    super::refuse_peer_flag(globals)?;
    let loaded = load(globals, &args.file.path, &args.reach.env, Rules::Full)?;
    load::show_findings(globals, &loaded.name, &loaded.text, &loaded.warnings);
    let survey = survey(globals, &loaded.file, &args.reach).await?;
    check_policy(&loaded, &survey)?;
    let plan = arctic_compose::plan(&loaded.file, &survey.live, &survey.contacts, args.reach.prune);
    warn(&survey, &plan);
    if let Some(path) = &args.out {
        let directory = std::path::absolute(&loaded.directory).unwrap_or_else(|_| loaded.directory.clone());
        let directory = directory.display().to_string();
        let saved = SavedPlan::new(directory, &loaded.file, &survey.live, &survey.contacts, args.reach.prune);
        let text = serde_json::to_string_pretty(&saved)
            .map_err(|e| CliError::internal(format!("cannot write the compose plan as JSON: {e}")))?;
        if files::is_stdio(path) {
            files::copy_to_stdout(format!("{text}\n").as_bytes()).map_err(|e| cannot_write(path, &e))?;
        } else {
            files::write_private(path, &format!("{text}\n")).map_err(|e| cannot_write(path, &e))?;
            survey.session.log.hint(&format!("Plan saved. To apply it, run: arctic compose apply {}", path.display()));
        }
    }
    if args.out.as_deref().is_some_and(files::is_stdio) {
        survey.session.log.hint(plan_text(&plan).trim_end());
    } else {
        show(&survey.session, &plan, plan_object(&plan))?;
    }
    if !survey.unreached.is_empty() {
        return Err(unreached_error(&survey.unreached));
    }
    match args.exit_code && !plan.is_empty() {
        true => Err(CliError::new(Exit::Pending, "CHANGES_PENDING", "changes are pending")),
        false => Ok(()),
    }
}

fn check_policy(Loaded { name, file, .. }: &Loaded, survey: &Survey) -> Result<(), CliError> {
    arctic_compose::check_policy_names(file, &survey.live).map_err(|cause| {
        CliError::invalid_file(format!("{name} is not valid: {cause}"))
            .with_hint("nothing was changed; use a name or an id from `arctic peers list`")
    })
}

/// Prints the changes that a compose plan would make, or "No changes" if it is empty.
fn show(session: &CliSession, plan: &Plan, object: Value) -> Result<(), CliError> {
    let text = plan_text(plan);
    let text = if plan.is_empty() { no_changes_text(&text) } else { text };
    session.print_result(&text, object)
}

/// Replaces the summary of an empty compose plan with "No changes". The lines about objects that are not in the file
/// but are kept are still shown.
fn no_changes_text(text: &str) -> String {
    let kept: Vec<&str> = text.lines().filter(|l| !l.starts_with("Plan: ")).collect();
    kept.into_iter().chain(["No changes"]).collect::<Vec<_>>().join("\n")
}

fn warn(survey: &Survey, plan: &Plan) {
    for (name, reason) in &survey.unreached {
        survey.session.log.warn(&format!("peer {name} does not respond: {reason}"));
    }
    survey.session.log.warn_all(&plan.warnings);
}

fn unreached_error(unreached: &[(String, String)]) -> CliError {
    let names: Vec<&str> = unreached.iter().map(|(name, _)| name.as_str()).collect();
    let text = format!("these peers were skipped because they are unreachable: {}", names.join(", "));
    unreached.iter().fold(CliError::partial_failure(text), |error, (name, reason)| error.with_fact(name, reason))
}

pub(crate) async fn apply(globals: &Globals, args: &ApplyArgs) -> Result<(), CliError> {
    super::refuse_peer_flag(globals)?;
    let (wanted, saved) = wanted(globals, args)?;
    let prune = saved.as_ref().map_or(args.reach.prune, |saved| saved.prune);
    let reach = ReachArgs { prune, ..args.reach.clone() };
    let survey = survey(globals, &wanted.file, &reach).await?;
    if let Some(saved) = &saved {
        refuse_stale(saved, &survey)?;
    }
    check_policy(&wanted, &survey)?;
    let plan = arctic_compose::plan(&wanted.file, &survey.live, &survey.contacts, reach.prune);
    warn(&survey, &plan);
    let license = match needs_license(&plan) {
        true => Some(license_path(args, &wanted).and_then(|path| read_license(&path))?),
        false => None,
    };
    let lasting = lasting_differences(&wanted.file, &survey.live, &plan, reach.prune);
    let job = Job {
        purpose: format!("compose apply {}", file_name(&wanted.name)),
        restores: None,
        reverts: vec![],
        backup: None,
        may_replan: globals.yes && saved.is_none(),
        is_rollback: false,
        file: wanted.file,
        plan,
        reach,
        license,
        save_config: args.save_config,
        confirm_within: args.confirm_within,
    };
    carry_out(globals, survey, job).await?;
    if !args.require_match || lasting.is_empty() {
        return Ok(());
    }
    let error = CliError::partial_failure("the cluster differs from the file in ways that compose cannot change");
    Err(lasting.iter().fold(error, |error, difference| error.with_fact("difference", difference)))
}

/// Loads the compose file for `compose apply`. If the file is a plan saved by `compose diff --out`, returns that plan
/// too.
fn wanted(globals: &Globals, args: &ApplyArgs) -> Result<(Loaded, Option<SavedPlan>), CliError> {
    let text = read_text(&args.path)?;
    let name = load::name_of(&args.path);
    if SavedPlan::is_one(&text) {
        if args.reach.prune {
            return Err(CliError::usage(
                "--prune cannot be used with a saved plan; pass it to `compose diff` when you create the plan",
            ));
        }
        let saved = SavedPlan::parse(&text).map_err(|e| CliError::invalid_file(format!("{name} is not valid: {e}")))?;
        let (file, directory) = (saved.file.clone(), PathBuf::from(&saved.directory));
        return Ok((Loaded { name, text, file, warnings: Vec::new(), directory }, Some(saved)));
    }
    let loaded = load_text(globals, &args.path, text, &args.reach.env, Rules::Full)?;
    if args.strict && !loaded.warnings.is_empty() {
        return Err(load::invalid(globals, &name, &loaded.text, &loaded.warnings));
    }
    if !args.skip_validate {
        load::show_findings(globals, &name, &loaded.text, &loaded.warnings);
    }
    Ok((loaded, None))
}

fn file_name(name: &str) -> String {
    let short = Path::new(name).file_name().map_or(name.to_owned(), |n| n.to_string_lossy().into_owned());
    short.chars().filter(|c| !c.is_control()).take(100).collect()
}

fn refuse_stale(saved: &SavedPlan, survey: &Survey) -> Result<(), CliError> {
    let moved = saved.moved(&survey.live, &survey.contacts);
    if moved.is_empty() {
        return Ok(());
    }
    let error = moved.iter().take(3).fold(stale_plan(), |error, what| error.with_fact("moved", what));
    Err(error.with_hint("arctic compose diff FILE --out PLAN"))
}

fn stale_plan() -> CliError {
    CliError::new(Exit::General, "PLAN_STALE", "the plan is stale: the cluster has changed since it was created")
}

fn needs_license(plan: &Plan) -> bool {
    plan.changes.iter().flat_map(|c| &c.steps).any(|step| matches!(step.work, Work::Bootstrap { .. }))
}

fn license_path(args: &ApplyArgs, wanted: &Loaded) -> Result<PathBuf, CliError> {
    let listed = wanted.file.license.as_ref().map(|path| wanted.directory.join(path));
    args.license_file.clone().or(listed).ok_or_else(|| {
        let text = "a license is required, because some peers in the file are not bootstrapped yet";
        CliError::new(Exit::General, "MISSING_FIELD", text)
            .with_hint("add `license: FILE` to the compose file, or pass --license-file FILE")
    })
}

/// Shows the plan, asks for confirmation, executes the plan under the cluster lock, and reports the result
/// (compose.md §4, steps 3 to 9).
pub(crate) async fn carry_out(globals: &Globals, mut survey: Survey, mut job: Job) -> Result<(), CliError> {
    if job.plan.is_empty() || globals.dry_run {
        if !job.plan.is_empty() {
            survey.session.log.hint("Dry run: nothing was changed.");
        } else if !globals.dry_run && !job.is_rollback {
            // Record the routes even though nothing changed, so that a later edit can replace a route that already
            // existed.
            remember(&survey, &job, false).await;
        }
        show(&survey.session, &job.plan, plan_object(&job.plan))?;
        return if survey.unreached.is_empty() { Ok(()) } else { Err(unreached_error(&survey.unreached)) };
    }
    if !survey.session.view.is_structured() {
        print(&plan_text(&job.plan));
    }
    let of_policy = job.plan.changes.iter().filter(|change| change.kind == "policy").flat_map(|change| &change.fields);
    for rule in of_policy.filter_map(|field| field.old.as_str()).filter(|rule| rule.starts_with("deny")) {
        survey.session.log.warn(&format!("the plan removes this rule from the policy of the cluster: {rule}"));
    }
    if must_ask(globals)? {
        confirm("Apply these changes?", &removals_of(&job.plan))?;
    }
    let interrupts = Interrupts::watch()?;
    let lease = match (survey.control_peer, &survey.live.cluster_id) {
        (Some(_), Some(cluster)) => Some(Lease::take(&survey.session, cluster, &job.purpose).await?),
        _ => None,
    };
    let prepared = match survey.control_peer {
        Some(_) => prepare(&mut survey, &mut job).await,
        None => Ok(None),
    };
    let steps = prepared.map(|spare| steps(&job.file, &survey.live, &job.plan, spare));
    let mut run = Run::new(globals, &mut survey, &job, lease, interrupts);
    let outcome = match steps {
        Ok(steps) => run.all(steps).await,
        Err(e) => Err(e),
    };
    if let Err(e) = run.finish().await {
        survey.session.log.warn(&format!("cannot release the cluster lock, so it stays until it expires: {}", e.text));
    }
    let outcome = outcome?;
    if !job.is_rollback {
        let is_complete = outcome.failed.is_empty() && outcome.skipped.is_empty() && outcome.interrupted.is_none();
        remember(&survey, &job, is_complete).await;
    }
    report(&survey.session, &job, &outcome)?;
    verdict(outcome, &survey.unreached, &job.retry_advice())
}

/// Records the compose file's routes on this machine, so that the next `compose apply` can delete the old version of an
/// edited route. A failure is only logged, because it merely leaves such an old route in place.
async fn remember(Survey { session, live, .. }: &Survey, job: &Job, is_complete: bool) {
    let known = match &live.cluster_id {
        Some(id) => Ok(id.clone()),
        // The cluster was created by this run, so its id was not known beforehand.
        None => session.identity().await.map(|identity| identity.cluster_id),
    };
    let remembered = known
        .map_err(|e| e.text)
        .and_then(|cluster| applied::remember(&cluster, &job.file, is_complete).map_err(|e| e.to_string()));
    if let Err(reason) = remembered {
        session.log.debug(&format!("cannot record the applied routes: {reason}"));
    }
}

/// Prepares to execute a compose plan once the cluster lock is held: reads the cluster state again and saves a backup.
/// Returns how many more services the license allows.
///
/// The state may have changed since planning, because the connected agent was out of date or someone else made a
/// change. The plan is then recomputed. If the operator confirmed the old plan at the prompt or loaded it from a file,
/// this function fails instead.
async fn prepare(survey: &mut Survey, job: &mut Job) -> Result<Option<u64>, CliError> {
    if !job.is_rollback {
        refuse_unconfirmed(&survey.session).await?;
    }
    let optional = job.optional_peers(&survey.live, &survey.contacts);
    survey.session.send::<Value>(ApiRequest::sync_with_optional(&optional)).await?;
    survey.live = survey::of_session(&survey.session).await?;
    if !job.is_rollback {
        survey.add_listed_views(&job.file, job.reach.ignore_unreachable).await?;
    }
    let Survey { session, live, contacts, .. } = survey;
    let plan = job.plan(live, contacts);
    if plan.changes != job.plan.changes {
        if !job.may_replan {
            return Err(stale_plan().with_hint("run the command again and review the new plan"));
        }
        job.plan = plan;
        session.log.hint("The cluster has changed in the meantime. The new plan is:");
        session.log.hint(plan_text(&job.plan).trim_end());
    }
    if let Some(cluster) = &live.cluster_id {
        let path = backup::save(
            session,
            cluster,
            live,
            &format!("{}: {}", job.purpose, job.plan.in_brief()),
            job.restores.as_deref(),
        )?;
        session.log.verbose(&format!("Backup: {}", path.display()));
        job.backup = Some(path);
    }
    spare_services(session).await
}

/// Fails if an earlier `compose apply --confirm-within` is still unconfirmed, because reverting it at its deadline
/// would revert the new changes too.
async fn refuse_unconfirmed(session: &CliSession) -> Result<(), CliError> {
    // Ignore errors: an agent that denies this endpoint to the caller must not block the apply.
    let response: PendingList = session.send(ApiRequest::get(PENDING_CONFIRM)).await.unwrap_or_default();
    let Some(pending) = response.pending.first() else { return Ok(()) };
    let text = "cannot make changes while an earlier change is waiting for confirmation";
    let error = CliError::conflict(text).with_fact("undone at", &pending.deadline);
    Err(error.with_hint("run `arctic compose confirm`, or wait until the earlier change is reverted"))
}

fn removals_of(plan: &Plan) -> Vec<String> {
    let gone = plan.changes.iter().filter(|c| matches!(c.symbol, Symbol::Delete | Symbol::Replace));
    let services = gone.map(|c| format!("{} {} ({})", c.kind, c.name, c.about));
    let routes = plan.changes.iter().filter(|c| c.symbol == Symbol::Change).flat_map(|c| {
        let deleted = c.routes.iter().filter(|r| r.symbol == Symbol::Delete);
        deleted.map(|r| format!("route {} of service {}", r.words(), c.name))
    });
    services.chain(routes).collect()
}

/// Returns how many more services the license allows.
async fn spare_services(session: &CliSession) -> Result<Option<u64>, CliError> {
    let LicenseState { services, .. } = session.send(ApiRequest::get("/v1/license")).await?;
    Ok(Some(u64::from(services.max).saturating_sub(services.used as u64)))
}

fn report(session: &CliSession, job: &Job, outcome: &RunSummary) -> Result<(), CliError> {
    let named = |(title, reason): &(String, String)| json!({ "step": title, "reason": reason });
    let mut object = plan_object(&job.plan);
    object["done"] = json!(outcome.done);
    object["failed"] = outcome.failed.iter().map(|(title, e)| named(&(title.clone(), e.text.clone()))).collect();
    object["skipped"] = outcome.skipped.iter().map(named).collect();
    if session.view.is_structured() {
        return session.print_result("", object);
    }
    for (title, error) in &outcome.failed {
        print(&format!("failed   {title}: {}\n", error.text));
    }
    for (title, reason) in &outcome.skipped {
        print(&format!("skipped  {title}: {reason}\n"));
    }
    let total = outcome.done.len() + outcome.failed.len() + outcome.skipped.len();
    print(&format!("Applied: {} of {total} steps\n", outcome.done.len()));
    Ok(())
}

fn verdict(outcome: RunSummary, unreached: &[(String, String)], retry: &str) -> Result<(), CliError> {
    let RunSummary { done, failed, skipped, interrupted, not_applied } = outcome;
    if let Some(exit) = interrupted {
        let text = format!("interrupted after {} steps; {retry} to finish", done.len());
        return Err(CliError::new(exit, "INTERRUPTED", text));
    }
    if let Some((title, first)) = failed.first() {
        let open = failed.len() + skipped.len();
        // If no step succeeded, the exit code of the first failure is more informative than "partial failure".
        if done.is_empty() && first.exit != Exit::General {
            return Err(first.clone().with_fact("step", title));
        }
        let text = format!("{open} steps were not completed; the first failure was in `{title}`: {}", first.text);
        let error = CliError { facts: first.facts.clone(), ..CliError::partial_failure(text) };
        return Err(error.with_hint(format!("fix the cause and {retry}; only the missing steps will run")));
    }
    if !unreached.is_empty() {
        return Err(unreached_error(unreached));
    }
    not_applied.map_or(Ok(()), Err)?;
    // A step can be skipped although none has failed, as shortly before an automatic revert.
    let Some((title, reason)) = skipped.first() else { return Ok(()) };
    Err(CliError::partial_failure(format!("`{title}` was skipped: {reason}")))
}
