# The commands that compile source this file in the root of their workspace. Cargo compares modification times, so in
# a shared target folder it could mistake another checkout's output for that of this one.

# take_target FOLDER PROFILE...: reserves the target folder for this checkout until the process and its children have
# ended. Removes the workspace's crates that another checkout compiled, and keeps the dependencies.
take_target() {
  export CARGO_TARGET_DIR="$1"
  shift
  mkdir -p "$CARGO_TARGET_DIR"
  exec 9>>"$CARGO_TARGET_DIR/checkout.lock"
  flock --shared 9
  while [ "$(cat "$CARGO_TARGET_DIR/checkout" 2>/dev/null)" != "$PWD" ]; do
    flock --unlock 9
    flock --exclusive --nonblock 9 || {
      echo "Waiting for another checkout's command to end: both compile into $CARGO_TARGET_DIR (CARGO_TARGET_DIR)" >&2
      flock --exclusive 9
    }
    for profile; do
      cargo clean --quiet --workspace --profile "$profile"
    done
    printf '%s' "$PWD" >"$CARGO_TARGET_DIR/checkout"
    # Another checkout may take the folder while the lock changes; the loop repeats then.
    flock --shared 9
  done
}

# run_builder ARGUMENT...: compiles the image builder, and becomes it. A terminal shows cargo's progress bar, without a
# line for each crate.
run_builder() {
  echo "[ .. ] compiling the builder; the first time, that takes minutes" >&2
  take_target "${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/kubeboot/target}" tools dev simulation
  bar=never
  [ ! -t 2 ] || bar=always
  exec cargo run --config "term.progress.when='$bar'" --config term.progress.width=80 \
    --profile tools --quiet --bin image-builder -- "$@"
}
