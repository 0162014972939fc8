//! What the networks of interfaces say before these use their addresses: who has one already (RFC 5227 §2.1, RFC 4862 §5.4),
//! and whether a second MAC on the parent is delivered to at all. One task a service asks.

use arctic_core::model::ServiceId;
use arctic_host::kernel::{Kernel, KernelError, Mac};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::sleep,
};

/// Before what stands in the way is looked at again.
const ASK_AGAIN: Duration = Duration::from_secs(30);
/// Before a network is asked that could not be.
const RETRY: Duration = Duration::from_secs(1);

/// What there is to ask for an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// By their names.
    pub interface: String,
    pub parent: String,
    pub addresses: BTreeSet<IpAddr>,
    /// That of the host, if it is behind the parent.
    pub gateway: Option<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProbeResult {
    pub free: BTreeSet<IpAddr>,
    pub held: BTreeMap<IpAddr, Mac>,
    /// The gateway, where it answers the parent and not the interface.
    pub one_mac: Option<IpAddr>,
    /// Why the network could not be asked.
    pub failure: Option<KernelError>,
}

pub type Answers = BTreeMap<ServiceId, (Question, ProbeResult)>;

pub struct Probes {
    kernel: Arc<dyn Kernel>,
    answers: watch::Sender<Answers>,
    running: BTreeMap<ServiceId, (Question, JoinHandle<()>)>,
}

impl Probes {
    pub fn new(kernel: Arc<dyn Kernel>) -> Self {
        Self { kernel, answers: watch::Sender::default(), running: BTreeMap::new() }
    }

    /// Changes with each answer.
    pub fn watch(&self) -> watch::Receiver<Answers> {
        self.answers.subscribe()
    }

    /// What was heard of exactly this question.
    pub fn answer(&self, service: ServiceId, question: &Question) -> ProbeResult {
        let answers = self.answers.borrow();
        answers
            .get(&service)
            .filter(|(asked, _)| asked == question)
            .map(|(_, answer)| answer.clone())
            .unwrap_or_default()
    }

    /// Asks these questions, and no others any more.
    pub fn ask(&mut self, questions: BTreeMap<ServiceId, Question>) {
        self.running.retain(|service, (running, task)| {
            let goes_on = questions.get(service) == Some(running);
            if !goes_on {
                task.abort();
            }
            goes_on
        });
        self.answers.send_if_modified(|answers| {
            answers.retain(|service, _| questions.contains_key(service));
            false
        });
        for (service, question) in questions {
            let (kernel, answers) = (self.kernel.clone(), self.answers.clone());
            let begin = || (question.clone(), tokio::spawn(ask(kernel, service, question, answers)));
            self.running.entry(service).or_insert_with(begin);
        }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.running.values().for_each(|(_, task)| task.abort());
    }
}

/// Until nothing stands in the way.
async fn ask(kernel: Arc<dyn Kernel>, service: ServiceId, question: Question, answers: watch::Sender<Answers>) {
    let mut answer = ProbeResult::default();
    loop {
        let tell = |answer: &ProbeResult| {
            let now = (question.clone(), answer.clone());
            answers.send_if_modified(|all| all.insert(service, now.clone()) != Some(now));
        };
        answer.failure = ask_for_addresses(&kernel, &question, &mut answer).await.err();
        tell(&answer);
        answer.one_mac = is_left_out(&*kernel, &question).await;
        tell(&answer);
        if answer.held.is_empty() && answer.one_mac.is_none() && answer.failure.is_none() {
            return;
        }
        sleep(if answer.failure.is_some() { RETRY } else { ASK_AGAIN }).await;
    }
}

/// All at once; one that was found free is ours.
async fn ask_for_addresses(
    kernel: &Arc<dyn Kernel>,
    question: &Question,
    answer: &mut ProbeResult,
) -> Result<(), KernelError> {
    let mut asked = JoinSet::new();
    for address in question.addresses.difference(&answer.free).copied() {
        let (kernel, interface) = (kernel.clone(), question.interface.clone());
        asked.spawn(async move { (address, kernel.who_has(&interface, address).await) });
    }
    let mut outcome = Ok(());
    while let Some(Ok((address, found))) = asked.join_next().await {
        answer.held.remove(&address);
        match found {
            Ok(Some(mac)) => drop(answer.held.insert(address, mac)),
            Ok(None) => drop(answer.free.insert(address)),
            Err(e) => outcome = Err(e),
        }
    }
    outcome
}

/// The gateway, if it answers the parent's MAC and not that of the interface.
async fn is_left_out(kernel: &dyn Kernel, question: &Question) -> Option<IpAddr> {
    let gateway = question.gateway?;
    let reached = kernel.who_has(&question.interface, gateway).await;
    let left_out =
        matches!(reached, Ok(None)) && matches!(kernel.who_has(&question.parent, gateway).await, Ok(Some(_)));
    left_out.then_some(gateway)
}
