#!/usr/bin/env bash
# Deploys a multi-platform image from Debian's docker-registry, and follows its tag under each pull policy. The script needs
# docker-registry, skopeo and a static busybox. If Docker is running, it also loads images from `docker save`.
. "$(dirname "$0")/lib.sh"

for tool in docker-registry skopeo busybox; do
    command -v $tool >/dev/null || fail "$tool is not installed"
done
readonly REGISTRY=$BULKHEAD_DEV_SUBNET.200:5000
readonly IMAGE=$REGISTRY/shop/web:latest
readonly OCI=application/vnd.oci.image
architecture=$(dpkg --print-architecture)

# Stores stdin as a blob of the layout, and prints its descriptor: add_blob MEDIA_TYPE
add_blob() {
    local file hash
    file=$(mktemp -p "$work")
    cat >"$file"
    hash=$(sha256sum <"$file" | cut -c 1-64)
    mv "$file" "$work/layout/blobs/sha256/$hash"
    jq -nc --arg mediaType "$1" --arg digest "sha256:$hash" --argjson size "$(stat -c %s "$work/layout/blobs/sha256/$hash")" \
        '{$mediaType, $digest, $size}'
}

# Adds an image that prints its version and architecture, and prints its index entry: add_manifest VERSION OS ARCHITECTURE
add_manifest() {
    local config
    config=$(jq -nc --arg os "$2" --arg architecture "$3" --arg id "$diff_id" --arg script "echo $1 on $3; exec /busybox sleep 9999" \
        '{$os, $architecture, config: {User: "1000", StopSignal: "SIGKILL", Cmd: ["/busybox", "sh", "-c", $script]},
          rootfs: {type: "layers", diff_ids: [$id]}}' | add_blob $OCI.config.v1+json)
    jq -nc --argjson config "$config" --argjson layer "$layer" --arg mediaType $OCI.manifest.v1+json \
        '{schemaVersion: 2, $mediaType, $config, layers: [$layer]}' | add_blob $OCI.manifest.v1+json |
        jq -c --arg os "$2" --arg architecture "$3" '.platform = {$os, $architecture}'
}

# Writes an index with three platforms and an attestation to the layout, and prints its digest: build_index VERSION
build_index() {
    { for name in s390x arm64 amd64; do add_manifest "$1" linux $name; done; add_manifest "$1" unknown unknown; } |
        jq -sc --arg mediaType $OCI.index.v1+json '{schemaVersion: 2, $mediaType, manifests: .}' | add_blob $OCI.index.v1+json |
        jq -c '{schemaVersion: 2, manifests: [.]}' | tee "$work/layout/index.json" | jq -r '.manifests[0].digest'
}

# Pushes a new version under the same tag, and prints its digest: publish VERSION
publish() {
    build_index "$1"
    skopeo --insecure-policy copy -q --all --preserve-digests --dest-tls-verify=false "oci:$work/layout" "docker://$IMAGE"
}

# Runs a stack command with a pull policy, and saves its output in $work/output: stack COMMAND [POLICY]
stack() {
    jq -n --arg image "$IMAGE" --arg policy "${2:-}" \
        '{services: {web: ({$image} + if $policy == "" then {} else {pull_policy: $policy} end)}}' >"$work/compose.yaml"
    bulkhead stack "$1" -c "$work/compose.yaml" shop >"$work/output" 2>&1
}

deploy() { stack deploy "$@" || fail "the deployment failed: $(cat "$work/output")"; }
expect_output() { grep -q -- "$1" "$work/output" || fail "the output lacks '$1': $(cat "$work/output")"; }
expect_digest() { prints "$1" bulkhead service inspect shop_web --format '{{.Spec.ImageDigest}}' || fail "$2"; }
has_logged() { bulkhead service logs "$1" | grep "$2 on $architecture"; }
platforms() { bulkhead image inspect "$1" | jq -r '.[0].platforms | join(" ")'; }

mkdir -p "$work/layout/blobs/sha256"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/layout/oci-layout"
tar -C "$(dirname "$(command -v busybox)")" -cf "$work/layer.tar" busybox
diff_id=sha256:$(sha256sum <"$work/layer.tar" | cut -c 1-64)
layer=$(gzip -1 <"$work/layer.tar" | add_blob $OCI.layer.v1.tar+gzip)

jq -n --arg addr "$REGISTRY" --arg rootdirectory "$work/registry" \
    '{version: "0.1", storage: {filesystem: {$rootdirectory}}, http: {$addr}}' >"$work/registry.yml"
# The registry exits when this script closes the pipe, or exits.
exec 3> >(docker-registry serve "$work/registry.yml" >"$work/registry.log" 2>&1 </dev/null & read -r || kill $!)
start_cluster 3>&-
eventually "the registry responds" bulkhead registry login "$REGISTRY" --plain-http

step "the cluster keeps the index, and the worker runs its own platform"
first=$(publish first)
! stack deploy never || fail "the policy 'never' pulled the image"
deploy
expect_digest "$first" "the service is not pinned to the index"
prints "linux/amd64 linux/arm64" platforms "$IMAGE" || fail "the image has other platforms"
eventually "the first version runs" has_logged shop_web first

step "the policies 'missing' and 'daily' keep the stored image"
second=$(publish second)
for policy in missing daily; do
    deploy $policy
    expect_digest "$first" "the policy '$policy' pulled the image"
done

step "plan shows the moved tag, and deploy follows it"
! stack plan || fail "the plan has no changes"
expect_output "image_digest: $first → $second"
prints "$first" bulkhead image inspect "$IMAGE" --format '{{.Digest}}' || fail "the plan pulled the image"
deploy
expect_output "$first → $second"
eventually "the second version runs" has_logged shop_web second

step "image pull moves only the tag, and service update pins it"
third=$(publish third)
bulkhead image pull "$IMAGE" >"$work/output" 2>&1
expect_output "$second → $third"
expect_digest "$second" "the pull changed the service"
bulkhead service update --image "$IMAGE" shop_web >"$work/output" 2>&1
expect_output "from $second to $third"

step "a pushed index lists the stored platforms"
bulkhead image push "$IMAGE" "$REGISTRY/shop/copy:1" >"$work/output" 2>&1
prints '["amd64","arm64"]' jq -c '[.manifests[].platform.architecture]' \
    <(skopeo inspect --raw --tls-verify=false "docker://$REGISTRY/shop/copy:1") || fail "the pushed index differs"

step "a pull replaces a loaded image only with --force"
loaded=$(build_index loaded)
tar -C "$work/layout" -cz . | bulkhead image load -t "$IMAGE" >"$work/output" 2>&1
deploy
expect_digest "$loaded" "the deployment replaced the loaded image"
! stack deploy always || fail "the policy 'always' accepted the loaded image"
expect_output "image pull --force"
bulkhead image pull --force "$IMAGE" >"$work/output" 2>&1
deploy always
expect_digest "$third" "the forced pull had no effect"

step "without the registry, a deployment warns or fails, and a rollback works"
exec 3>&-
eventually "the registry has exited" bash -c "! bulkhead image pull $IMAGE"
deploy
expect_output "warning: .*cannot check whether the tag has moved"
! stack deploy always || fail "the policy 'always' used the stored image"
bulkhead image prune -y >/dev/null
bulkhead service rollback shop_web >"$work/output" 2>&1
expect_digest "$loaded" "the rollback did not return to the previous digest"

docker info >/dev/null 2>&1 || fail "'docker save' needs a running Docker daemon"
step "docker save pipes several images into the cluster"
names=("bulkhead-test-$$/one:1" "bulkhead-test-$$/two:1" "bulkhead-test-$$/two:latest")
for name in "${names[@]:0:2}"; do
    docker import -c "CMD [\"/busybox\", \"echo\", \"$name on $architecture\"]" "$work/layer.tar" "$name" >/dev/null
done
docker tag "${names[1]}" "${names[2]}"
status=0
{ docker save "${names[@]}" | bulkhead image load && docker save "${names[@]}" | gzip -1 | bulkhead image load; } >"$work/output" 2>&1 || status=$?
docker rmi "${names[@]}" >/dev/null
[ $status = 0 ] || fail "the images were not loaded: $(cat "$work/output")"
bulkhead image inspect "${names[@]}" >/dev/null
bulkhead service create -d --name saved --restart-condition none "${names[2]}" >/dev/null
eventually "the loaded image runs" has_logged saved "${names[1]}"
