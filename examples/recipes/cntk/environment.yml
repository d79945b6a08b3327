channels: [conda-forge]
dependencies:
  - python=3.6.15
  - pip
  - pip: [cntk==2.7]
