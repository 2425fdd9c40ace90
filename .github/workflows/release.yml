# Tests a tag, and creates its release on GitHub. The jobs `pypi`, `npm` and `image` also publish it, but only if the
# repository has their variable. They and the steps below have never run. The name `kvcore` is not reserved, so first
# check that you can get it.
#
#   job and environment   publishes                                    variable           value
#   pypi                  the wheel and the source distribution        PUBLISH_PYPI       true
#   npm                   the TypeScript client                        PUBLISH_NPM        true
#   image                 the image for x86-64, tagged by its version  PUBLISH_IMAGE_AS   HOST/OWNER/kvcore, in lower case
#
# The owner does this once for each registry:
#
# 1. In the repository's settings, create the environment, and allow it only for the tags `v*`. Add a required reviewer,
#    because otherwise everybody who can push a tag can publish.
# 2. Prepare the registry:
#    * PyPI: In your account, under "Publishing", add a pending publisher with the project `kvcore`, your repository,
#      the workflow `release.yml` and the environment `pypi`.
#    * npm: Only an existing package can have a trusted publisher, so publish the first version yourself. Download the
#      package from the GitHub release, and run `npm login` and `npm publish ./kvcore-VERSION.tgz`. Just before the next
#      release, add a trusted publisher in the package's settings, with your repository, the workflow `release.yml` and
#      the environment `npm`. Allow that publisher to run `npm publish`, and disallow tokens under "Publishing access".
#    * The image: `HOST` must be the host of GitHub's container registry, because the job sends its GitHub token there.
#      After the first upload, check in the package's settings that the image is public.
# 3. Set the variable under "Secrets and variables", "Actions". It must belong to the repository, not to the
#    environment.
# 4. Make a release (docs/extend/releases.md), and approve the jobs. If a job fails, correct the settings, and run only
#    that job again. PyPI and npm never accept the same file name or version twice, so a faulty package needs a new
#    version.
# 5. Install the published package on another machine. Only then change docs/start/install.md and the other pages to
#    install by name, and remove `test_no_page_installs_kvcore_by_name`.

name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: pip install -c constraints.txt hatchling
      - name: Name this repository in the npm package, because npm compares it with the package's provenance
        working-directory: clients/typescript
        run: npm pkg set repository.type=git "repository.url=git+$GITHUB_SERVER_URL/$GITHUB_REPOSITORY.git"
      - run: scripts/release.sh "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error
          retention-days: 7

  # Only the jobs from here on may write. They run none of the project's code.
  publish:
    needs: [tests, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Create the release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "kvcore ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."

  # Each registry is off until the repository's owner sets its variable. See docs/extend/releases.md.
  pypi:
    if: vars.PUBLISH_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Select the Python packages, because the image is a .tar.gz too
        run: |
          mkdir packages
          cp dist/*.whl "dist/kvcore-${GITHUB_REF_NAME#v}.tar.gz" packages
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: packages

  npm:
    if: vars.PUBLISH_NPM == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: npm
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      # Without "./", npm would take the path for a repository on GitHub.
      - run: npm publish "./dist/kvcore-${GITHUB_REF_NAME#v}.tgz" --access public --ignore-scripts

  image:
    if: vars.PUBLISH_IMAGE_AS != ''
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: image
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Push the image to GitHub's container registry
        env:
          GH_TOKEN: ${{ github.token }}
          IMAGE: ${{ vars.PUBLISH_IMAGE_AS }}
        run: |
          # Without a host, Docker would send the token to its default registry.
          if [[ $IMAGE != *.*/"${GITHUB_REPOSITORY_OWNER,,}"/* ]]; then
            echo "::error::PUBLISH_IMAGE_AS must be HOST/${GITHUB_REPOSITORY_OWNER,,}/NAME"
            exit 1
          fi

          version=${GITHUB_REF_NAME#v}
          docker load --input "dist/kvcore-$version-image.tar.gz"
          docker tag "kvcore:$version" "$IMAGE:$version"
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$IMAGE:$version"
