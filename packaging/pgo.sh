# shellcheck shell=bash disable=SC2154 # packaging/build sets $target and $profile
# The profile-guided build, for packaging/build: programs that count what they execute are trained
# with the benchmarks, and the compiler then optimises all programs for those counts.
#
# The compiler takes an empty or a foreign profile without an error, and makes a plain build of it.
# So the profile is checked before the build, and against its result.

pgo_dir=$target/pgo

# The format of raw profiles changes between major versions of LLVM.
find_llvm_profdata() {
  local wanted found of_rustup advice
  wanted=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  of_rustup=$(rustc --print target-libdir)/../bin/llvm-profdata
  advice="run 'rustup component add llvm-tools', or name that of LLVM $wanted in LLVM_PROFDATA"
  if [ "${LLVM_PROFDATA:-}" ]; then
    llvm_profdata=$LLVM_PROFDATA
  elif [ -x "$of_rustup" ]; then
    llvm_profdata=$of_rustup
  else
    llvm_profdata=llvm-profdata
  fi
  command -v "$llvm_profdata" >/dev/null || die "--pgo needs $llvm_profdata: $advice"
  # Older versions know --version only after a command.
  found=$("$llvm_profdata" merge --version 2>&1 | sed -n 's/.*LLVM version \([0-9]*\).*/\1/p') || true
  [ "$found" = "$wanted" ] || die "$llvm_profdata is of LLVM ${found:-(unknown)}, but rustc has LLVM $wanted: $advice"
}

# train FILE: writes the profile. Code that the training never runs is optimised for size, so it
# needs each way in which a node serves: `compare` and `encryption` write as the libraries do, and the others
# have plain puts. Their values have another size than those of the manual's figures. `everyday` adds
# aspenctl, with its small inputs.
train() {
  local node=$pgo_dir/instrumented/$profile/aspen-node work=$pgo_dir/training scenario scenarios=() raw
  extra_rustflag=-Cprofile-generate=$work \
    reproducibly build --locked --bin aspen-node --bin aspenctl --profile "$profile" --target-dir "$pgo_dir/instrumented"
  # Build scripts are instrumented too, and have left their counts.
  rm -rf "$work"
  mkdir -p "$work"
  for scenario in compare encryption raw watch scrub migration everyday; do scenarios+=(--scenario "$scenario"); done
  echo "Training the programs, which takes about four minutes. The benchmark's tables go to $pgo_dir/training.log."
  (
    # There are a thousand watchers.
    ulimit -n "$(ulimit -Hn)"
    LLVM_PROFILE_FILE=$work/%p-%m.profraw cargo run --release --locked --manifest-path benches/serving/Cargo.toml -- \
      --quick --keys 100000 --value-bytes 250 --caches warm --peers sqlite,baseline --node "$node" --baseline "$node" \
      --dir "$work/data" --rows aspenctl "${scenarios[@]}" >"$pgo_dir/training.log"
  ) || die "the training has failed; its nodes' data and logs are in $work/data"
  raw=("$work"/*.profraw)
  [ -s "${raw[0]}" ] || die "the training has left no counts in $work"
  "$llvm_profdata" merge --output "$1" "${raw[@]}" || die "cannot merge the counts in $work"
  rm -rf "$work"
}

# hot_functions FILE: the symbols of those functions of Aspen that have run often.
hot_functions() {
  "$llvm_profdata" show --all-functions --value-cutoff=1000 "$1" | sed -n 's/^  \(.*;\)\?\(_.*5aspen.*\):$/\2/p'
}

# build_with_profile FILE: compiles the programs into $binaries.
build_with_profile() {
  local hot copy
  hot=$(hot_functions "$1") || die "$1 is no profile that $llvm_profdata can read"
  [ "$hot" ] || die "the profile $1 is empty: it has no counts of a node under load"
  # Named by its content, so that cargo compiles everything again exactly if that changes.
  copy=$pgo_dir/$(sha256sum <"$1" | cut -c-16).profdata
  [ -f "$copy" ] || { cp "$1" "$copy.new" && mv "$copy.new" "$copy"; }
  extra_rustflag=-Cprofile-use=$copy reproducibly build --locked --bins --profile "$profile" --target-dir "$pgo_dir/optimised"
  binaries=$pgo_dir/optimised/$profile
  # A symbol holds a hash of the version, the compiler and the architecture.
  nm "$binaries/aspen-node" | grep -Ff <(echo "$hot") >/dev/null ||
    die "the profile $1 does not fit these programs: it is of another version, compiler or architecture"
}

# pgo_programs PUBLISHED [GIVEN]: compiles the programs into $binaries with the profile GIVEN, or else
# with a new one, and copies that profile to PUBLISHED.
pgo_programs() {
  local used=${2:-$pgo_dir/trained.profdata}
  find_llvm_profdata
  mkdir -p "$pgo_dir"
  [ "${2:-}" ] || train "$used"
  build_with_profile "$used"
  cmp -s "$used" "$1" || install -m 644 "$used" "$1"
}
