name: Prepare the build
description: Installs the newest patch of Go, and makes room for building the image.
outputs:
  go-version:
    description: The version of Go, with its patch.
    value: ${{ steps.go.outputs.go-version }}
runs:
  using: composite
  steps:
    - id: go
      uses: actions/setup-go@4a3601121dd01d1626a1e23e37211e3254c1c06c # v6.4.0
      with: {go-version: "1.27", check-latest: true, cache: false}
    # GitHub promises 14 GB of disk, and a first run of the tests needs 20.
    - run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache/CodeQL
      shell: bash
