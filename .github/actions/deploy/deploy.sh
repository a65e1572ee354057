#!/usr/bin/env bash
# The steps of action.yml. Inputs arrive in variables, so that no input is parsed as shell code.
set -euo pipefail

# GitHub does not enforce `required`.
: "${INPUT_RELEASE:?the input release is required}" "${INPUT_SERVER:?the input server is required}" "${INPUT_CA:?the input ca is required}"

work=$(mktemp -d "$RUNNER_TEMP/optimus.XXXXXX")
sh "$GITHUB_ACTION_PATH/../../../packaging/install.sh" --client --from "$INPUT_RELEASE" --bin-dir "$work/bin"
echo "$work/bin" >>"$GITHUB_PATH"

# The session is kept apart from any context or API key on a self-hosted runner.
unset OPTIMUS_CONTEXT OPTIMUS_URL OPTIMUS_TOKEN OPTIMUS_CA_FILE OPTIMUS_USER
optimus() { XDG_CONFIG_HOME=$work/config "$work/bin/optimus" "$@"; }
optimus login --ca="$INPUT_CA" --with="$INPUT_PROVIDER" --audience="$INPUT_AUDIENCE" -- "$INPUT_SERVER"

# The output includes build and workload logs, which must not be read as workflow commands.
resume=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
echo "::stop-commands::$resume"
trap 'optimus logout 2>&1 || true; echo "::$resume::"' EXIT

options=(--timeout="$INPUT_TIMEOUT" ${INPUT_PROJECT:+"--project=$INPUT_PROJECT"} ${INPUT_ENVIRONMENT:+"--env=$INPUT_ENVIRONMENT"})
options+=(${INPUT_ACCEPT:+"--accept=$INPUT_ACCEPT"})
[ "$INPUT_UNTIL_LIVE" = false ] || options+=(--until-live)
exec 3>&1
optimus deploy "${options[@]}" -- "$INPUT_PATH" 2>&3 | tee "$work/output"
# A successful deploy ends with the lines `PROJECT/ENVIRONMENT/WORKLOAD URL`.
url=$(awk 'NF == 2 && $1 ~ "^[^/]+/[^/]+/[^/]+$" && $2 ~ "^https?://[^*]+$" { print $2; exit }' "$work/output")
echo "url=$url" >>"$GITHUB_OUTPUT"
