# Deploy a service to an active-passive cluster. Save this file as .github/workflows/deploy.yml.
# docs/github-actions.md in azure-active-passive-cluster explains it.
name: deploy

on:
  push:
    branches: [main]
  workflow_dispatch:

# A second run would replace the first one's version during its trial, and take its firewall rule.
concurrency:
  group: deploy
  cancel-in-progress: false
  queue: max # Otherwise a new run, even a refused re-run, cancels the one that is waiting.

permissions:
  contents: read
  id-token: write # This lets the job sign in to Azure with OpenID Connect.

defaults:
  run:
    shell: bash

env:
  # Your copy of azure-active-passive-cluster, and the output of `git rev-parse HEAD` in the operators' checkout.
  TOOL_REPOSITORY: OWNER/azure-active-passive-cluster
  TOOL_COMMIT: "0000000000000000000000000000000000000000"
  # This URL returns the caller's IPv4 address.
  ADDRESS_URL: https://api.ipify.org

jobs:
  deploy:
    runs-on: ubuntu-24.04
    environment: production
    steps:
      # A re-run checks out its original commit, which would replace a newer version.
      - name: Refuse a re-run of an old commit
        env:
          TOKEN: ${{ github.token }}
        run: |
          [ "$GITHUB_RUN_ATTEMPT" = 1 ] && exit 0
          newest=$(curl --fail --silent --show-error --max-time 20 --retry 3 --header "Authorization: Bearer $TOKEN" \
            "$GITHUB_API_URL/repos/$GITHUB_REPOSITORY/git/ref/heads/$GITHUB_REF_NAME" | jq -er .object.sha)
          if [ "$newest" != "$GITHUB_SHA" ]; then
            echo "::error::This run is for $GITHUB_SHA, but $GITHUB_REF_NAME is now at $newest." \
              "To roll back, use git revert, and push. To deploy the newest commit, start a new run."
            exit 1
          fi

      - uses: actions/checkout@v7
        with:
          path: service
          persist-credentials: false

      - name: Build
        working-directory: service
        run: echo "Replace this with the commands that build your service, if it needs any."

      - uses: actions/checkout@v7
        with:
          repository: ${{ env.TOOL_REPOSITORY }}
          ref: ${{ env.TOOL_COMMIT }}
          path: tool
          persist-credentials: false

      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"

      - name: Install active-passive
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/python" -m pip install --quiet './tool[azure]' --constraint tool/deploy/requirements.txt
          echo "$RUNNER_TEMP/venv/bin" >> "$GITHUB_PATH"

      - name: Restore the state directory and the signing key
        env:
          CLUSTER_STATE: ${{ secrets.CLUSTER_STATE }}
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          umask 077
          mkdir "$RUNNER_TEMP/state"
          base64 --decode <<< "${CLUSTER_STATE:?Set this secret.}" | tar -xzC "$RUNNER_TEMP/state"
          echo "${SIGNING_KEY:?Set this secret.}" > "$RUNNER_TEMP/key"
          ssh-keygen -y -f "$RUNNER_TEMP/key" > "$RUNNER_TEMP/key.pub"

      # Sign in after the build, because GitHub's token for Azure expires within minutes.
      - uses: azure/login@v3
        with:
          client-id: ${{ vars.AZURE_CLIENT_ID }}
          tenant-id: ${{ vars.AZURE_TENANT_ID }}
          subscription-id: ${{ vars.AZURE_SUBSCRIPTION_ID }}

      - name: Open the status port
        id: open
        timeout-minutes: 5
        run: |
          cd "$RUNNER_TEMP/state"
          group=$(jq -er .resource_group endpoints.json)
          port=$(jq -er .cluster_port endpoints.json)
          address=$(curl --ipv4 --fail --silent --show-error --max-time 20 --retry 3 "$ADDRESS_URL")
          for node in $(jq -r 'keys[]' nodes_info.json); do
            # The cluster's own rule with priority 150 denies this port to everybody else.
            az network nsg rule create --resource-group "$group" --nsg-name "$node-nsg" --name AllowPipeline \
              --priority 145 --direction Inbound --access Allow --protocol Tcp \
              --source-address-prefixes "$address/32" --destination-port-ranges "$port" --output none
          done

      - name: Publish
        working-directory: service
        timeout-minutes: 45 # The sign-in lasts about an hour, and the last step still needs it.
        run: exec active-passive publish --strict --config cluster.toml --cluster "$RUNNER_TEMP/state" --key "$RUNNER_TEMP/key"

      - name: Close the status port
        if: always() && steps.open.outcome != 'skipped'
        run: |
          cd "$RUNNER_TEMP/state"
          group=$(jq -er .resource_group endpoints.json)
          exit_code=0
          for node in $(jq -r 'keys[]' nodes_info.json); do
            az network nsg rule delete --resource-group "$group" --nsg-name "$node-nsg" --name AllowPipeline || exit_code=1
          done
          exit "$exit_code"
