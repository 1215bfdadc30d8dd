# On a tag: builds and checks everything. Only then it publishes the image and the manual, and drafts a release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  notes:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: python3 -m tests.release_notes "$GITHUB_REF_NAME"

  ci:
    needs: notes
    uses: ./.github/workflows/ci.yml

  packages:
    needs: notes
    strategy:
      matrix:
        python: [python3.15]
        processor: [x86_64, aarch64]
    runs-on: ${{ matrix.processor == 'aarch64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 30
    container:
      # It has an old glibc, so that the wheels run on every newer one.
      image: quay.io/pypa/manylinux_2_28_${{ matrix.processor }}
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/build ${{ matrix.python }}
      - uses: actions/upload-artifact@v7
        with:
          name: package-${{ matrix.python }}-${{ matrix.processor }}
          path: dist/*.whl
          if-no-files-found: error
      - uses: actions/upload-artifact@v7
        if: strategy.job-index == 0
        with:
          name: package-source
          path: dist/*.tar.gz
          if-no-files-found: error

  image:
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build, start and push the image
        shell: bash
        env:
          TOKEN: ${{ github.token }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker build --file configs/Dockerfile --tag "$image" .
          docker run --rm "$image" --version
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker push "$image"

  manual:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v5

  draft:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: package-*
          merge-multiple: true
          path: dist
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          python3 -m tests.release_notes "$GITHUB_REF_NAME" >notes.txt
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file notes.txt
