//! Runs the conformance suite, `tests/conformance/cases.txt`, against real nodes.
//!
//! This module interprets the cases, injects the faults and checks the responses. Each library's driver only
//! makes the calls. All libraries run each step concurrently, so a slow fault is injected only once.
//!
//! `QUORATE_LIBRARIES` lists the libraries (default: `rust`). `ONLY` selects cases by a part of their title.

mod fault_proxy;
mod rust_driver;

use std::{env, process::Command, thread, time::Duration};

use quorate_harness::{
    DevCluster, JsonRepl,
    conformance_cases::{self, Case, StepArgs},
    wait_until, words, workspace,
};
use serde_json::{Map, Value, json};
use tokio::runtime::Runtime;

use self::{fault_proxy::FaultProxy, rust_driver::RustDriver};

enum Driver {
    Rust(RustDriver),
    /// A program that prints one line of JSON for each line that it reads.
    Subprocess(JsonRepl),
}

/// Runs the cases against one client library.
struct LibraryRunner<'a> {
    name: &'a str,
    dev: &'a DevCluster,
    runtime: &'a Runtime,
    driver: Driver,
    /// A second client, for the steps that begin with "other".
    other_client: RustDriver,
    proxy: FaultProxy,
    /// The latest value of each response field, which replaces `$field` in later steps.
    last_fields: Map<String, Value>,
}

#[test]
fn client_libraries_pass_all_cases() {
    let dev = DevCluster::unstarted();
    let started = dev.dev_command(&words("--detach --sites eu=3,us=1")).output().unwrap();
    assert!(started.status.success(), "{started:?}");
    dev.wait_until_settled();
    let runtime = Runtime::new().unwrap();
    let names = env::var("QUORATE_LIBRARIES").unwrap_or_else(|_| "rust".to_owned());
    let mut libraries: Vec<_> =
        names.split(' ').map(|name| LibraryRunner::start(name, &dev, &runtime)).collect();
    let only = env::var("ONLY").unwrap_or_default();
    let mut cases = conformance_cases::all();
    cases.retain(|case| case.title == "Setup" || case.title.contains(&only));
    assert!(cases.len() > 1, "no title contains {only:?}");
    let failures: Vec<String> =
        cases.iter().flat_map(|case| run_case(case, &dev, &mut libraries)).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs a case, and returns the steps that have failed.
fn run_case(case: &Case, dev: &DevCluster, libraries: &mut [LibraryRunner<'_>]) -> Vec<String> {
    eprintln!("{}", case.title);
    let first_line = case.steps[0].0;
    let prelude =
        ["faults", "connect proxy discover=false"].map(|step| (first_line, step.to_owned()));
    let mut failures = Vec::new();
    for (line, step) in prelude.iter().chain(&case.steps) {
        match step.split_once(' ') {
            Some(("quorate", command)) => drop(dev.retry(&words(command))),
            Some(("sleep", seconds)) => {
                thread::sleep(Duration::from_secs(seconds.parse().unwrap()));
            }
            _ => thread::scope(|scope| {
                let mut threads = Vec::new();
                for library in &mut *libraries {
                    let name = library.name;
                    if case.skipped_library.as_deref() != Some(name) {
                        let step = step.replace('@', &format!("{name}-{first_line}-"));
                        threads.push((name, scope.spawn(move || library.run_step(&step))));
                    }
                }
                for (name, thread) in threads {
                    if let Err(response) = thread.join().unwrap() {
                        let failure = format!("cases.txt:{line}: {name}: {step}");
                        eprintln!("{failure}\n    got {response:.600}");
                        failures.push(failure);
                    }
                }
            }),
        }
    }
    failures
}

impl<'a> LibraryRunner<'a> {
    fn start(name: &'a str, dev: &'a DevCluster, runtime: &'a Runtime) -> Self {
        let program = |program: &str, arguments: &str| {
            let mut command = Command::new(program);
            command.args(words(arguments)).arg(dev.path("http.token"));
            Driver::Subprocess(JsonRepl::start(
                command.current_dir(workspace().join("tests/conformance")),
            ))
        };
        let driver = match name {
            "rust" => Driver::Rust(RustDriver::new(dev.profile())),
            "python" => program("python3", "-B driver.py Client"),
            "python-async" => program("python3", "-B driver.py AsyncClient"),
            "js" => program("node", "driver.mjs"),
            _ => panic!("there is no library {name:?}"),
        };
        let mut other_client = RustDriver::new(dev.profile());
        let node = StepArgs::parse(&format!("{} discover=false timeout=60", dev.address(1)));
        runtime.block_on(other_client.execute("connect", node));
        let proxy = runtime.block_on(FaultProxy::start(dev));
        Self { name, dev, runtime, driver, other_client, proxy, last_fields: Map::new() }
    }

    /// Runs a step. Returns the response as an error if it does not match the step's expectation.
    fn run_step(&mut self, step: &str) -> Result<(), String> {
        if let Some(step) = step.strip_prefix("until ") {
            wait_until(step, || self.run_step(step));
            return Ok(());
        }
        let mut step = step.to_owned();
        for (name, value) in &self.last_fields {
            step = step.replace(&format!("${name}"), &value.to_string());
        }
        let (call, expected) = step.split_once(" -> ").unwrap_or((&step, "ok"));
        let response = self.execute_call(call);
        if expected.split(" or ").any(|args| StepArgs::parse(args).matches(&response)) {
            Ok(())
        } else {
            Err(response.to_string())
        }
    }

    fn execute_call(&mut self, call: &str) -> Value {
        let (verb, rest) = call.split_once(' ').unwrap_or((call, ""));
        let mut args = StepArgs::parse(rest);
        match verb {
            "faults" => {
                self.proxy.set_faults(rest);
                return json!({});
            }
            "sent" => return self.proxy.attempt_counts(),
            "other" => {
                let verb = args.positional.remove(0);
                return self
                    .runtime
                    .block_on(self.other_client.execute(verb.as_str().unwrap(), args));
            }
            "connect" => {
                args.positional =
                    args.positional.iter().map(|node| json!(self.address(node))).collect();
                // The default timeouts are too short for a busy machine.
                args.options.entry("timeout").or_insert(json!(30));
            }
            _ => {}
        }
        let response = match &mut self.driver {
            Driver::Rust(driver) => self.runtime.block_on(driver.execute(verb, args)),
            Driver::Subprocess(program) => program.call(&json!([verb, args.to_json()]).to_string()),
        };
        self.last_fields.extend(response.as_object().unwrap().clone());
        response
    }

    /// Returns the address of `proxy`, or of a node such as `n1`.
    fn address(&self, node: &Value) -> String {
        let (quic, http) = match node.as_str().unwrap() {
            "proxy" => (self.proxy.quic, self.proxy.http),
            name => {
                let number: u16 = name[1..].parse().unwrap();
                (self.dev.ports.quic(number), self.dev.ports.http(number))
            }
        };
        match self.driver {
            Driver::Rust(_) => quic.to_string(),
            Driver::Subprocess(_) => format!("http://{http}"),
        }
    }
}
