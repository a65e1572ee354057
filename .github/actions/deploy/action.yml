name: Deploy to Optimus
description: Install the Optimus CLI, log in with the workflow's OIDC token, and deploy a project
inputs:
  release:
    description: URL of the Optimus release to install the CLI from
    required: true
  server:
    description: URL of the cluster's API, such as https://optimus.example.com:7600
    required: true
  ca:
    description: SHA-256 fingerprint of the cluster's CA certificate
    required: true
  provider:
    description: Name of the identity provider in the cluster
    default: github
  audience:
    description: Audience of the OIDC token, which is the provider's client ID
    default: optimus
  path:
    description: Project directory or file
    default: .
  project:
    description: Project to deploy to, instead of the one in the project file
  environment:
    description: Environment to deploy to
  timeout:
    description: Maximum time to wait for the deployment
    default: 30m
  until-live:
    description: Whether to also wait for approvals, promotions and freezes. With false, the step can succeed before the release is live
    default: true
  accept:
    description: Hazards to accept, separated by commas. Set it for one run only, such as from an input of workflow_dispatch
outputs:
  url:
    description: The first URL of the deployed workloads, or empty if they have none
    value: ${{ steps.deploy.outputs.url }}
runs:
  using: composite
  steps:
    - id: deploy
      shell: bash
      run: bash "$GITHUB_ACTION_PATH/deploy.sh"
      env:
        INPUT_RELEASE: ${{ inputs.release }}
        INPUT_SERVER: ${{ inputs.server }}
        INPUT_CA: ${{ inputs.ca }}
        INPUT_PROVIDER: ${{ inputs.provider }}
        INPUT_AUDIENCE: ${{ inputs.audience }}
        INPUT_PATH: ${{ inputs.path }}
        INPUT_PROJECT: ${{ inputs.project }}
        INPUT_ENVIRONMENT: ${{ inputs.environment }}
        INPUT_ACCEPT: ${{ inputs.accept }}
        INPUT_TIMEOUT: ${{ inputs.timeout }}
        INPUT_UNTIL_LIVE: ${{ inputs.until-live }}
