//! Measures bearer token verification. An HTTP request needs two cached checks, and a Redis command none.

#![allow(missing_docs, reason = "criterion generates the entry point")]

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use quorate_runtime::message::Role;
use quorate_server::access::bearer_token::{Claims, SigningKey, TokenVerifier};

fn check(c: &mut Criterion) {
    let [own, foreign] = [(); 2].map(|()| SigningKey::generate().expect("there is randomness"));
    let verifier = TokenVerifier::new(vec![own.public_key()]);
    let claims = Claims { name: "shop", role: Role::Write, scoped: true, expires: None };
    let sign = |key: &SigningKey| key.issue_token(&claims).expect("there is randomness").text;
    for (name, token) in
        [("check a cached token", sign(&own)), ("reject a forged token", sign(&foreign))]
    {
        c.bench_function(name, |b| b.iter(|| verifier.verified_user(&token)));
    }
    c.bench_function("check a new token", |b| {
        b.iter_batched(
            || sign(&own),
            |token| verifier.verified_user(&token),
            BatchSize::SmallInput,
        );
    });
}

criterion_group!(benches, check);
criterion_main!(benches);
